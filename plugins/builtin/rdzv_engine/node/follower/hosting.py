"""Rank 0's part in a new round: it opens the round's store, and publishes the address (rule 14).

The address goes into the register, as its ``rank_0_address``.

The order ``Host`` opens the store in the background, and the message ``Hosted`` brings the result.
"""

from __future__ import annotations

from random import Random

from rdzv_engine.machine.follow import Assignment
from rdzv_engine.machine.rounds.reach import ip_versions
from rdzv_engine.machine.state.register import Bootstrap, Restart, next_revision
from rdzv_engine.node.base.node_lists import read_roster, readable_records
from rdzv_engine.node.base.orders import Host, Hosted, Steps
from rdzv_engine.node.base.random_ids import random_id
from rdzv_engine.node.base.replica import PUSH_GRACE_SECONDS, Replica
from rdzv_engine.node.base.reporter import Reporter


class Hosting:
    """Knows the store that this node opens as rank 0."""

    def __init__(self, replica: Replica, rng: Random, reporter: Reporter) -> None:
        self._replica = replica
        self._rng = rng
        self._reporter = reporter
        self._hosted: Hosted | None = None
        """The store that this node has ordered last. It has no address until it is open."""
        self._published_addr = ""
        """The address that this node has published last, also in an earlier round."""

    def forget(self) -> None:
        """This node is back at the barrier."""
        self._hosted = None

    def take(self, message: Hosted) -> Exception | None:
        """A store is open, or could not be opened. Returns the error if the store is still wanted."""
        if self._hosted is None or message.round_id != self._hosted.round_id:
            return None
        self._hosted = message
        return message.error

    def host(self, assignment: Assignment) -> Steps[bool]:
        """Order the round's store if that is still to do. Once it is open, publish its address and return True."""
        hosted = self._hosted
        if hosted is None or hosted.round_id != assignment.round_id:
            # Each round gets a new store: workers that find the keys of the last round would hang.
            versions = yield from self._ip_versions()
            self._hosted = Hosted(assignment.round_id, address=None)  # stands in until take() gets the real result
            yield Host(assignment, versions)
            return False

        if hosted.address is None:
            return False  # it is still being opened
        return (yield from self._publish_address(hosted.address))

    def _ip_versions(self) -> Steps[frozenset[int]]:
        """Return both IP versions if rank 0 should switch to its other one; otherwise none.

        It should if a member could not connect in the last round, and both versions are in use. After any other
        restart, it must keep the one that has worked.
        """
        assert self._replica.last_seen is not None
        if self._replica.last_seen.reason_kind is not Restart.UNREACHABLE:
            return frozenset()

        roster = yield from read_roster()
        addresses = [record.addr for record in readable_records(roster)]
        # The published address counts too, because rank 0 may have switched to it for a node that has left since.
        versions = ip_versions([*addresses, self._published_addr])
        return versions if len(versions) > 1 else frozenset()

    def _publish_address(self, address: Bootstrap) -> Steps[bool]:
        assert self._replica.last_seen is not None
        register = next_revision(self._replica.last_seen, random_id(self._rng), rank_0_address=address)
        is_written = yield from self._replica.write(register)
        if not is_written:  # another node has written first
            self._replica.read_soon(PUSH_GRACE_SECONDS)
            return False

        self._published_addr = address.addr
        self._reporter.note(f"as rank 0 published the TCPStore at {address.addr}:{address.port}")
        return True
