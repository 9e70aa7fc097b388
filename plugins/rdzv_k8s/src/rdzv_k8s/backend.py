"""The contract of a backend, on Lease objects."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence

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
from .examination import examine
from .history import read_history, remember
from .lease import Kind
from .leases import Leases
from .nodes import Nodes
from .options import K8S_OPTIONS
from .pages import Pages
from .pod import Identity
from .run import Run, answer_for, register_of, term_left

_COUNTED = range(8, 101)
"""Numbers of nodes that the leader publishes soon. Fewer are cheap to list; more wait for its next keep-alive."""


class K8sRendezvousBackend(Unpicklable, CoordinationBackend):
    """One run in a namespace of a Kubernetes cluster. Closes ``api`` when it is closed."""

    options = K8S_OPTIONS

    def __init__(self, api: Api, run_id: str, identity: Identity) -> None:
        self.api = api
        self._identity = identity
        self._leases = Leases(api, run_id, identity.keeper)
        self._run = Run(self._leases, identity.pod)
        self._nodes = Nodes(self._leases, identity)
        self._pages = Pages(self._leases)
        self._announced: set[str] = set()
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
        """Write the register. If the pages come with it, only rank 0 has something to do."""
        pages = self._pages.take_copy()
        written = self._run.write(state, token, *pages, first=audience.first if pages else "")
        if written and written[2]:
            self._pages.mark_current(audience.group)
        return written

    def wait_state(self, token: Token | None, timeout: float) -> tuple[bytes, Token] | None:
        """Watch the run's Lease."""
        return self._run.wait(token, timeout, self._announced)

    def announce(self, node_id: str, seq: int, record: bytes, ttl: float, *, lead: bool = True) -> KeepAliveAnswer:
        """Write the node's Lease. A node that watches needs no second request: its keep-alives check the watch."""
        self._announced.add(node_id)
        self.api.patience.ttl = ttl
        known = self._nodes.announce(node_id, seq, record, ttl)
        run = self._run.watched()
        # Each renewal goes to all nodes. A lease of two intervals can wait for the next keep-alive.
        if run and (run.holder != node_id or (lead and 2 * ttl / 3 < term_left(run) <= ttl)):
            return answer_for(node_id, run, known=known)
        return self._answer(node_id, ttl, 0.0, known=known, lead=lead)

    def keep_alive(
        self, node_id: str, seq: int, ttl: float, *, lead: bool = True, keep: float = 0.0, group: str = ""
    ) -> KeepAliveAnswer:
        """Renew the node's Lease, and read or renew the run's: two requests."""
        answer = self._answer(node_id, ttl, keep, known=self._nodes.keep_alive(node_id, seq, ttl), lead=lead)
        if answer.leads and keep > 0:
            self._pages.renew(group, keep)
        return answer

    def withdraw(self, node_id: str, seq: int, ttl: float, *, keep: float | None = None) -> None:
        """Leave a tombstone."""
        if not self._nodes.withdraw(node_id, seq, ttl):
            return
        run = self._run.resign(node_id)
        self._has_ended = keep is not None
        if keep is None:
            return
        # Each write of the run's Lease goes to all nodes. When they leave together, only a few must write.
        if run is None or run.notes.ttl != keep or run.remaining < 0.95 * keep:
            self._run.keep(keep)
            self._pages.expire(keep)

    def after_leaving(self) -> None:
        """Of an ended run, leave only register and history. A leader also deletes what has expired of all runs."""
        if self._has_ended:
            self._nodes.delete_tombstone()
            self._leases.delete_if_deserted()
        if self._has_led:
            self._leases.find(self._leases.by_kind(all_runs=True))

    def roster(self, seen: Hashable | None = None, timeout: float = 0.0) -> Roster | None:
        """List or watch the Leases of the nodes. A leader that watches also publishes their number."""
        count = self._nodes.count
        if count in _COUNTED and (pause := self._run.count_due_in(count)) < timeout:
            if pause and (roster := self._nodes.roster(seen, pause)):
                return roster
            self._run.publish_count(count)
            timeout -= pause
        return self._nodes.roster(seen, timeout)

    def count(self) -> int:
        """Return the number of nodes as the leader has published it, or list them if they are few."""
        run = self._run.watched() or self._run.get()
        return run.notes.count if run and run.notes.count >= _COUNTED.start and term_left(run) else super().count()

    def publish(self, group: str, pages: Sequence[bytes], keep: float) -> None:
        """Store the pages, and which pods there are."""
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
        return max(0.0, run.remaining) if run and run.notes.token else None

    def examine(self, nodes: int) -> Iterable[Finding]:  # noqa: ARG002 - no check depends on it
        """Check the account's rights."""
        return examine(self.api, self._identity)

    def forget(self) -> None:
        """Delete the Leases of the run, unless nodes are alive."""
        for _ in self.api.attempts():
            found, _version = self._leases.find(self._leases.by_kind())
            if alive := [lease.holder for lease in found.values() if lease.notes.state == "live"]:
                raise live_run_error(alive, run_id=self._leases.run_id, backend=self.name)
            if not [lease for lease in found.values() if not self._leases.delete(lease)]:
                return

    def close(self) -> None:
        """Close the connections."""
        self.api.close()
        self._run.mirror.close()
        self._nodes.mirror.close()

    def _answer(self, node_id: str, ttl: float, keep: float, *, known: bool, lead: bool) -> KeepAliveAnswer:
        if not known:
            return answer_for(node_id, self._run.get(), known=False)
        run = self._run.lead(node_id, ttl, keep, self._nodes.count) if lead else self._run.resign(node_id)
        answer = answer_for(node_id, run, known=True)
        self._has_led |= answer.leads
        return answer

    def _run_ids(self, kind: Kind) -> tuple[str, ...]:
        found, _ = self._leases.find(self._leases.by_kind(kind, all_runs=True))
        return tuple(sorted({lease.notes.run for lease in found.values() if lease.notes.run}))
