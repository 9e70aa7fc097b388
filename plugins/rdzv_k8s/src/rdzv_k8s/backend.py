"""The contract of a backend, on Lease objects."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from math import inf

from rdzv_core.backend import (
    Audience,
    CoordinationBackend,
    Finding,
    KeepAliveAnswer,
    Roster,
    Token,
    Unpicklable,
    live_run_error,
)

from .api import Api
from .diagnostics import examine
from .history import read_history, remember
from .lease import Kind, Lease
from .leases import Leases
from .nodes import Nodes
from .options import K8S_OPTIONS
from .pages import Pages
from .pod import Identity
from .run import Run, answer_for, register_of, term_left

_PUBLISHED_COUNTS = range(8, 101)
"""While the number of nodes is in this range, the leader writes each new number into the run's Lease soon. Fewer nodes
are cheap to list. A higher number is written only with the leader's next keep-alive."""
_JUST_SET = 0.95
"""An expiry counts as just set while this share of its time is left. The exact value is only a margin."""


class K8sRendezvousBackend(Unpicklable, CoordinationBackend):
    """One run in a namespace of a Kubernetes cluster. Closes ``api`` when it is closed."""

    options = K8S_OPTIONS

    def __init__(self, api: Api, run_id: str, identity: Identity) -> None:
        self.api = api
        self._identity = identity
        self._leases = Leases(api, run_id, identity.run_owner)
        self._run = Run(self._leases, identity.pod)
        self._nodes = Nodes(self._leases, identity)
        self._pages = Pages(self._leases)
        self._announced: set[str] = set()
        self._left_open_run: set[str] = set()
        """The nodes that have left without setting an expiry for the run, and have not announced themselves since."""
        self._has_led = False
        self._has_ended = False
        """The last withdrawal was from a run that has ended."""

    @property
    def name(self) -> str:
        """``k8s``."""
        return "k8s"

    def get_state(self) -> tuple[bytes, Token] | None:
        """Read the register: one request."""
        return register_of(self._run.get())

    def set_state(self, state: bytes, token: Token | None = None) -> tuple[bytes, Token, bool] | None:
        """Write the register with a patch that tests the token."""
        return self._run.write(state, token, *self._pages.take_copy())

    def set_state_for(self, state: bytes, token: Token | None, audience: Audience) -> tuple[bytes, Token, bool] | None:
        """Write the register, the run's shared state, and wake the nodes that have something to do.

        A small round's pages, which list its members and ranks, are copied into the same write. Then only rank 0,
        ``audience.first``, is woken.
        """
        # The pages of a small round are copied into this write. Then only rank 0 must wake: the other members can do
        # nothing until it has written the register once more. Without a copy, all wake, to read their pages.
        copy_of_pages = self._pages.take_copy()  # steps for the patch; none for a large round
        only_node_to_wake = audience.first if copy_of_pages else ""  # "" wakes all nodes
        written = self._run.write(state, token, *copy_of_pages, first=only_node_to_wake)
        if written is None:
            return None

        _, _, has_succeeded = written
        if has_succeeded:
            self._pages.mark_current(audience.group)  # the pages of earlier rounds may now be deleted
        return written

    def wait_state(self, token: Token | None, timeout: float) -> tuple[bytes, Token] | None:
        """Watch the run's Lease."""
        return self._run.wait(token, timeout, self._announced)

    def announce(self, node_id: str, seq: int, record: bytes, ttl: float, *, lead: bool = True) -> KeepAliveAnswer:
        """Write the node's record into its Lease, unless that has a newer one, and say who leads.

        If it was written, the node takes a free lead with ``lead``, and gives up its own without.
        """
        self._announced.add(node_id)
        self._left_open_run.discard(node_id)
        self.api.patience.ttl = ttl  # the time limits of requests must fit into the TTL
        known = self._nodes.announce(node_id, seq, record, ttl)  # False if the store has a newer write of this node

        # If the watch shows a leader, that saves a second request. A watch that has stopped delivering is found out by
        # the next keep-alive.
        run = self._run.watched()  # None unless the watch shows a leader
        if run and not _must_write_leadership(run, node_id, ttl, lead=lead):
            return answer_for(node_id, run, known=known)
        return self._answer(node_id, ttl, keep=0.0, known=known, lead=lead)  # 0.0 leaves the register's expiry as it is

    def keep_alive(
        self, node_id: str, seq: int, ttl: float, *, lead: bool = True, keep: float = 0.0, group: str = ""
    ) -> KeepAliveAnswer:
        """Renew the node's Lease, and read or renew the run's Lease, which names the leader: two requests.

        Unless ``keep`` is 0, a leader also keeps the register and the member list ``group`` at least so many seconds.
        """
        known = self._nodes.keep_alive(node_id, seq, ttl)
        answer = self._answer(node_id, ttl, keep, known=known, lead=lead)
        if answer.leads and keep > 0:
            self._pages.renew(group, keep)
        return answer

    def withdraw(self, node_id: str, seq: int, ttl: float, *, keep: float | None = None) -> None:
        """Leave a tombstone, which says that the node has left, and give up the lead, unless its record is newer.

        With ``keep``, the run's data expires after so many seconds. The run then counts as ended, unless this node has
        withdrawn without ``keep`` since it last announced itself.
        """
        has_withdrawn = self._nodes.withdraw(node_id, seq, ttl)
        if not has_withdrawn:
            return  # the node has written a newer record since
        run = self._run.resign(node_id)
        if keep is None:
            self._has_ended = False
            self._left_open_run.add(node_id)
            return

        # The last node of a run that was only stopped withdraws a second time, just to set the expiry. Such a run needs
        # its pages when it resumes, as after a suspension.
        self._has_ended = node_id not in self._left_open_run

        # Each write of the run's Lease goes to all nodes, and all of them leave at the end of a run. So skip the write
        # if another node has just set the same expiry.
        if run is not None and run.notes.ttl == keep:
            was_just_set = run.remaining >= _JUST_SET * keep
            if was_just_set:
                return
        self._run.keep(keep)
        self._pages.expire(keep)

    def after_leaving(self) -> None:
        """Of an ended run, leave only register and history. A leader also deletes what has expired of all runs."""
        if self._has_ended:
            self._nodes.delete_tombstone()
            self._leases.delete_if_deserted()
        if self._has_led:
            self._leases.find(self._leases.by_kind(all_runs=True))  # deletes each expired Lease that it lists

    def roster(self, seen: Hashable | None = None, timeout: float = 0.0) -> Roster | None:
        """Return the roster once its version is not ``seen``; None if that takes longer than ``timeout``.

        A leader also publishes the number of nodes during this wait, so that the other nodes need not list them all.
        """
        count = self._nodes.count
        until_publish = self._run.count_due_in(count) if count in _PUBLISHED_COUNTS else inf
        if until_publish >= timeout:  # nothing to publish during this wait
            return self._nodes.roster(seen, timeout)

        # Split the wait in two, and publish in between.
        if until_publish > 0:
            new_roster = self._nodes.roster(seen, until_publish)
            if new_roster:
                return new_roster  # the count may be out of date now, so leave it to the next call

        self._run.publish_count(count)
        return self._nodes.roster(seen, timeout - until_publish)

    def count(self) -> int:
        """Return the number of nodes as the leader has published it, or list them if they are few."""
        run = self._run.watched() or self._run.get()
        if run is None or run.notes.count < _PUBLISHED_COUNTS.start:
            return super().count()
        if not term_left(run):  # without a leader, nobody keeps the number up to date
            return super().count()
        return run.notes.count

    def publish(self, group: str, pages: Sequence[bytes], keep: float) -> None:
        """Store the pages, and the census: a list of the pods that exist now, by which a deleted pod is noticed."""
        self._pages.publish(group, pages, keep)
        self._nodes.take_census(keep)

    def page(self, group: str, index: int) -> bytes | None:
        """Read one page: no request for a small round that the watch has just shown, else one."""
        return self._pages.page(group, index, self._run.last_seen())

    def remember(self, entry: bytes, keep: float) -> None:
        """Add an entry to the history."""
        remember(self._leases, entry, keep)

    def replace_entry(self, old: bytes, new: bytes, keep: float) -> None:
        """Add an entry to the history, and delete another."""
        remember(self._leases, new, keep, replaces=old)

    def history(self) -> tuple[bytes, ...]:
        """Read the history."""
        return read_history(self._leases)

    def runs(self) -> tuple[str, ...]:
        """List the runs of the namespace."""
        return self._run_ids("run")

    def remembered_runs(self) -> tuple[str, ...]:
        """List the runs of the namespace that have a history."""
        return self._run_ids("history")

    def expires_in(self) -> float | None:
        """Return the seconds until the register expires; up to two too many."""
        run = self._run.get()
        if run is None or not run.notes.token:  # the register is empty
            return None
        return max(0.0, run.remaining)

    def examine(self, nodes: int) -> Iterable[Finding]:  # noqa: ARG002 - no check depends on it
        """Check the account's rights."""
        return examine(self.api, self._identity)

    def forget(self) -> None:
        """Delete the Leases of the run, unless nodes are alive."""
        for _ in self.api.attempts():
            # Without arguments, by_kind() selects all Leases of this run. It selects none of another run.
            found, _version = self._leases.find(self._leases.by_kind())
            alive = [lease.holder for lease in found.values() if lease.notes.state == "live"]
            if alive:
                raise live_run_error(alive, run_id=self._leases.run_id, backend=self.name)

            # A Lease that has changed since the list is not deleted. Its node may be alive, so look again.
            were_deleted = [self._leases.delete(lease) for lease in found.values()]
            if all(were_deleted):
                return

    def close(self) -> None:
        """Close the connections."""
        self.api.close()
        self._run.mirror.close()
        self._nodes.mirror.close()

    def _answer(self, node_id: str, ttl: float, keep: float, *, known: bool, lead: bool) -> KeepAliveAnswer:
        """Try to lead, or give that up, and say who leads. ``known`` says whether the store has the node's record."""
        if not known:
            return answer_for(node_id, self._run.get(), known=False)

        run = self._run.lead(node_id, ttl, keep, self._nodes.count) if lead else self._run.resign(node_id)
        answer = answer_for(node_id, run, known=True)
        if answer.leads:
            self._has_led = True
        return answer

    def _run_ids(self, kind: Kind) -> tuple[str, ...]:
        found, _ = self._leases.find(self._leases.by_kind(kind, all_runs=True))
        return tuple(sorted({lease.notes.run for lease in found.values() if lease.notes.run}))


def _must_write_leadership(run: Lease, node_id: str, ttl: float, *, lead: bool) -> bool:
    """Whether this node is the leader, and must resign or renew its term now."""
    if run.holder != node_id:
        return False
    if not lead:
        return True

    # Each renewal goes to all nodes, so leave it to the next keep-alive if that is safe. A TTL is at least three
    # keep-alive intervals, so two thirds of it are enough. A term that is longer than the TTL is corrected now.
    can_wait_for_keep_alive = 2 * ttl / 3 < term_left(run) <= ttl
    return not can_wait_for_keep_alive
