"""Tells people what a node at the barrier waits for, and why its time has run out."""

from __future__ import annotations

from contextlib import suppress
from difflib import get_close_matches

from rdzv_core.backend import CoordinationBackend
from rdzv_core.dynamic.engine.clock import Clock
from rdzv_core.dynamic.engine.contact import REMINDER
from rdzv_core.dynamic.engine.following import Follower
from rdzv_core.dynamic.engine.lease import Lease
from rdzv_core.dynamic.engine.orders import Steps, ask
from rdzv_core.dynamic.engine.reporter import Reporter
from rdzv_core.dynamic.engine.settings import SessionSettings
from rdzv_core.dynamic.machine.attendance import attendance
from rdzv_core.dynamic.machine.reach import UNREACHABLE
from rdzv_core.dynamic.machine.record import split_by_nnodes
from rdzv_core.dynamic.machine.standing import View
from rdzv_core.errors import RendezvousError, visible
from rdzv_core.events import RoundAwaited

COUNTED_WORLD = 100
"""The largest run in which each waiting node asks how many are here. In larger ones, only the leader's log says it."""


class WaitReports:
    """Only looks at the other parts of a session."""

    def __init__(
        self, settings: SessionSettings, *, follower: Follower, lease: Lease, clock: Clock, reporter: Reporter
    ) -> None:
        self._settings = settings
        self._follower = follower
        self._lease = lease
        self._clock = clock
        self._reporter = reporter
        self.report_at: float | None = None
        """When :meth:`report` has something to say."""

    def report(self) -> Steps[None]:
        """Say what this node waits for: after a second, and then each minute."""
        joining, now = self._follower.stage.join, self._clock.monotonic()
        if joining is None or self._follower.stage.seat is not None or joining.spare_since is not None:
            self.report_at = None
        elif self.report_at is None:
            self.report_at = now + 1.0
        elif now >= self.report_at:
            self.report_at = now + REMINDER
            records, rules = self._lease.tenure.records if self._lease.tenure is not None else (), self._settings.rules
            present, others = split_by_nnodes(records, rules)
            here = len(present)
            if not records and rules.max_nodes <= COUNTED_WORLD:
                with suppress(RendezvousError):  # the next call will tell
                    here = yield from ask(CoordinationBackend.count)
            self._reporter.tell(
                RoundAwaited,
                min_nodes=rules.min_nodes,
                here=here,
                present=tuple(record.addr for record in present),
                others=tuple(record.addr for record in others),
                patience=joining.due(now) - now,
            )

    def explain_timeout(self, view: View) -> Steps[str]:
        """Return the text for a join that has run out of time."""
        others = yield from self._similar_runs(view)
        return self._timeout_text(view) + others

    def _similar_runs(self, view: View) -> Steps[str]:
        """Name the runs that missing nodes may have joined by mistake."""
        run_id, near = self._settings.run_id, []
        if len(view.records) < self._settings.rules.min_nodes:
            with suppress(RendezvousError):  # a user of the store may not be allowed to list them
                runs = (yield from ask(CoordinationBackend.runs)) or ()
                near = [visible(run) for run in get_close_matches(run_id, [run for run in runs if run != run_id])]
        return f" This store also has runs with a similar id: {', '.join(near)}." if near else ""

    def _timeout_text(self, view: View) -> str:
        settings, register, stage = self._settings, view.register, self._follower.stage
        assert stage.join is not None
        number = 1 + max(stage.last_round, register.round if register is not None else 0)
        waited = self._clock.monotonic() - stage.join.since
        trouble = self._follower.last_trouble
        if stage.report.attempts:
            cause = stage.report.unreachable
        elif UNREACHABLE in trouble:
            cause = f"{trouble}."
        else:
            cause = attendance(view, settings.rules, settings.policy.segment)
        return (
            f"Round {number} of run '{settings.run_id}' (backend '{settings.backend}') did not complete in "
            f"{waited:.0f} s: {cause}"
        )
