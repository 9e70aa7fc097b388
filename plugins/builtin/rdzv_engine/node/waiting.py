"""Tells people what a node waits for, and why its time has run out."""

from __future__ import annotations

from contextlib import suppress
from difflib import get_close_matches

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousError, visible
from rdzv_core.events import FinishAwaited, RoundAwaited
from rdzv_core.text import some
from rdzv_engine.machine.missing_nodes import NAMED, describe_missing_nodes
from rdzv_engine.machine.record import split_by_nnodes
from rdzv_engine.machine.register import Restart
from rdzv_engine.machine.view import View
from rdzv_engine.node.clock import Clock
from rdzv_engine.node.contact import REMINDER
from rdzv_engine.node.following import Follower
from rdzv_engine.node.lease import Lease
from rdzv_engine.node.node_lists import read_view
from rdzv_engine.node.orders import Steps, ask
from rdzv_engine.node.replica import Replica
from rdzv_engine.node.reporter import Reporter
from rdzv_engine.node.settings import SessionSettings

COUNTED_WORLD = 100
"""The largest run in which each waiting node asks how many are here. In larger ones, only the leader's log says it."""


class WaitReports:
    """Only looks at the other parts of a session."""

    def __init__(
        self,
        settings: SessionSettings,
        *,
        follower: Follower,
        replica: Replica,
        lease: Lease,
        clock: Clock,
        reporter: Reporter,
    ) -> None:
        self._settings = settings
        self._follower = follower
        self._replica = replica
        self._lease = lease
        self._clock = clock
        self._reporter = reporter
        self.report_at: float | None = None
        """When :meth:`report` has something to say."""
        self._had_loss = False
        self._was_last_call = False

    def report(self) -> Steps[None]:
        """Say what this node waits for: after a second, again after a loss or in the last call, and each minute."""
        stage, now = self._follower.stage, self._clock.monotonic()
        awaits_round = stage.join is not None and stage.assignment is None and stage.join.spare_since is None
        had_loss, self._had_loss = self._had_loss, self._has_loss
        was_last_call, self._was_last_call = self._was_last_call, self._last_call_until is not None
        is_new_last_call = self._was_last_call and not was_last_call and now + 1.0 < (self.report_at or 0.0)
        if not awaits_round and not (stage.done and self._follower.news.outcome is None):
            self.report_at = None
        elif self.report_at is None or (self._had_loss and not had_loss) or is_new_last_call:
            self.report_at = now + 1.0
        elif now >= self.report_at:
            if now < self._follower.paused_until and not self._has_loss:
                self.report_at = self._follower.paused_until + 1.0
                return
            self.report_at = now + REMINDER
            yield from self._report_finish() if stage.join is None else self._report_round(stage.join.due(now) - now)

    @property
    def _has_loss(self) -> bool:
        """The last round that this node was in has lost a member."""
        register = self._replica.stored
        return register is not None and register.lost > 0 and register.round_id == self._follower.stage.last_round_id

    @property
    def _last_call_until(self) -> float | None:
        """Only the leader knows it."""
        return self._lease.tenure.decision.last_call_until if self._lease.tenure is not None else None

    @property
    def _may_guess_last_call(self) -> bool:
        """This node does not lead, and the number of nodes alone says whether the run is in its last call."""
        register, rules = self._replica.stored, self._settings.rules
        has_round = register is not None and register.round > 0 and register.closed is None
        has_range = rules.min_nodes < rules.max_nodes and not self._settings.policy.segment
        return self._lease.tenure is None and has_range and not has_round

    def _last_call(self, here: int) -> float | None:
        """Return the most seconds for which the run waits for more nodes once it has enough; None if that is unknown.

        A node that does not lead counts the others only once a minute (I8). So it names the last call in advance.
        """
        if (until := self._last_call_until) is not None:
            return max(0.0, until - self._clock.monotonic())
        has_room = 0 < here < self._settings.rules.max_nodes
        return self._settings.policy.last_call if has_room and self._may_guess_last_call else None

    def _report_round(self, patience: float) -> Steps[None]:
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
            patience=patience,
            after_loss=self._has_loss,
            last_call=self._last_call(here),
        )

    def _report_finish(self) -> Steps[None]:
        """Name the members that have not finished. In a large round, the register alone says their ranks."""
        if (register := self._replica.stored) is None:
            return
        finished = register.finished_ranks
        names = {rank: f"rank {rank}" for rank in range(register.world) if rank not in finished}
        if register.world <= COUNTED_WORLD:
            with suppress(RendezvousError):
                view = yield from read_view(register)
                for record in view.live_members:
                    rank = (view.members or {})[record.node_id]
                    names[rank] = "" if record.done else f"{record.addr} (rank {rank})"
        if awaited := some([name for name in names.values() if name], NAMED):
            self._reporter.tell(FinishAwaited, round=register.round, reason=f"not finished: {awaited}")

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
        return f" This backend also has runs with a similar id: {', '.join(near)}." if near else ""

    def _timeout_text(self, view: View) -> str:
        settings, register, stage = self._settings, view.register, self._follower.stage
        assert stage.join is not None
        number = 1 + max(stage.last_round, register.round if register is not None else 0)
        waited = self._clock.monotonic() - stage.join.since
        trouble = self._follower.last_trouble
        if stage.report.attempts:
            cause = stage.report.unreachable
        elif trouble.kind is Restart.UNREACHABLE:
            cause = f"{trouble.text}."
        else:
            cause = describe_missing_nodes(view, settings.rules, settings.policy.segment)
        return (
            f"Round {number} of run '{settings.run_id}' (backend '{settings.backend}') did not complete in "
            f"{waited:.0f} s: {cause}"
        )
