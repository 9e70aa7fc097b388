"""Keeps two stores of a list from both forming a round. It collects the facts for the rule in :mod:`.larger_part`.

Only the leader applies the rule, and any node may lead. So a member that writes its record also stores its last round.
One that leaves adds itself to a list, and so does a member that has seen another's launcher die.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Any

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.events import Event, LauncherDied, NodeSpare, RoundCompleted

from .commands import compare_and_set, peek
from .connection import StoreConnection
from .hosting import EndpointSource
from .keys import RunKeys
from .larger_part import Part, may_go_on
from .values import LastRound


class SplitGuard:
    """What one node knows about the last round. Events and calls may come from different threads.

    Args:
        source: Connects to an endpoint with several addresses.
        run_id: The run.
        min_nodes: The fewest nodes of a round.
        max_nodes: The most nodes of a round.
    """

    def __init__(self, source: EndpointSource, run_id: str, *, min_nodes: int, max_nodes: int) -> None:
        self._source = source
        self._keys = RunKeys(run_id)
        self._min_nodes = min_nodes
        self._max_nodes = max_nodes
        self._round: LastRound | None = None
        self._dead_ids: frozenset[str] = frozenset()  # members of that round whose launcher this node saw die

    def note(self, event: Event) -> None:
        """Follow the events of the node."""
        if isinstance(event, RoundCompleted):
            self._note_round(event, event.world, event.round_id)
        elif isinstance(event, NodeSpare):
            # A spare does not learn the size. But if it has no time of admission, the round may be full.
            self._note_round(event, self._max_nodes if event.admitted_in is None else self._min_nodes, round_id="")
        elif isinstance(event, LauncherDied):  # not HostSilent: a silent host may only be cut off
            self._dead_ids |= {event.dead}

    def _note_round(self, event: RoundCompleted | NodeSpare, size: int, round_id: str) -> None:
        self._dead_ids = frozenset()
        self._source.forget_ended_stores()
        self._round = LastRound(
            number=event.round, round_id=round_id, size=size, place=self._source.place, witness=event.node_id
        )

    # --- sharing; these methods run in the client's thread, and cost no round trip

    def share(self, client: Any) -> None:
        """Store what this node knows, if it was a member of its last round."""
        last = self._round
        if last is not None and last.round_id:
            client.set(self._keys.last_round, last.encode())
            self._add_left(client, last, self._dead_ids)

    def share_withdrawal(self, client: Any, node_id: str) -> None:
        """List a withdrawn node as having left, if it is this member itself. Another node may only be silent."""
        last = self._round
        if last is not None and last.round_id and node_id == last.witness:
            self._add_left(client, last, [node_id])

    def _add_left(self, client: Any, last: LastRound, node_ids: Collection[str]) -> None:
        # Many nodes may leave at once, and would fight over a compare-and-set.
        if node_ids:
            client.append(self._keys.left, "".join(f"{last.round_id} {node_id}\n" for node_id in node_ids))

    # --- judging

    def check(self, connection: StoreConnection, live_ids: Collection[str]) -> None:
        """Raise ``RendezvousConnectionError`` if the live nodes must leave the next round to the missing members."""
        last = connection.call("read the last round", partial(self._newest_round, live_ids))
        if last is None:
            return
        left_ids = connection.call("read which nodes have left", partial(self._read_left, last))
        left_count = len(left_ids.difference(live_ids))

        # The list of those that have left ends with its store. But that end shows that the hosting node has left.
        end = self._source.end_of_store(last.place)
        if end is not None and end.was_hosted_by_node:
            left_count = max(left_count, 1)

        has_store = last.place == self._source.place or end is not None
        part = Part(round_size=last.size, here_count=len(live_ids), left_count=left_count, has_store=has_store)
        if may_go_on(part, self._min_nodes):
            return

        # A host that refused connections after the store had ended is on this side, even if it is switched off since.
        rival = self._source.find_rival_store(besides=end.refusing if end is not None else ())
        if rival is not None:
            error = RendezvousConnectionError(
                f"No round forms here, so that the job does not train twice. Round {last.number} had "
                f"{last.size} nodes, and {part.missing_count} of them may train on with a store at {rival}. Repair the "
                "network to that address. If the missing nodes are gone, start new ones, or start the job again.",
                backend="c10d",
            )
            error.is_partial = True  # this side's store answers
            raise error

    def _newest_round(self, live_ids: Collection[str], client: Any) -> LastRound | None:
        """Return the newer one of this node's last round and the stored one. A member's knowledge beats a spare's."""
        known = [] if self._round is None else [self._round]
        if stored := peek(client, self._keys.last_round):
            shared = LastRound.decode(stored, self._keys.last_round)
            if shared.witness in live_ids:  # otherwise it may be from an earlier job with this run id
                known.append(shared)
        return max(known, key=lambda last: (last.number, bool(last.round_id)), default=None)

    def _read_left(self, last: LastRound, client: Any) -> set[str]:
        """Return the ids of the members that have left this round, and drop other rounds from the stored list."""
        stored = peek(client, self._keys.left)
        if stored is None or not last.round_id:
            return set()

        prefix = f"{last.round_id} "
        lines = [line for line in stored.decode(errors="replace").splitlines() if line.startswith(prefix)]
        shortened = ("\n".join(lines) + "\n").encode()  # no stored value may be empty
        if shortened != stored:
            compare_and_set(client, self._keys.left, stored, shortened)
        return {line.removeprefix(prefix) for line in lines}
