"""Tells people what a node waits for, and why its time has run out."""

from __future__ import annotations

from contextlib import suppress
from difflib import get_close_matches

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousError, visible
from rdzv_core.events import FinishAwaited, RoundAwaited
from rdzv_core.text import some
from rdzv_engine.machine.rounds.missing_nodes import MOST_NAMED_NODES, describe_missing_nodes
from rdzv_engine.machine.state.record import split_by_nnodes
from rdzv_engine.machine.state.register import Restart
from rdzv_engine.machine.state.view import View
from rdzv_engine.node.base.clock import Clock
from rdzv_engine.node.base.node_lists import read_view
from rdzv_engine.node.base.orders import Steps, ask
from rdzv_engine.node.base.replica import Replica
from rdzv_engine.node.base.reporter import Reporter
from rdzv_engine.node.base.settings import SessionSettings
from rdzv_engine.node.follower.following import Follower
from rdzv_engine.node.leader.lease import Lease
from rdzv_engine.node.liveness.contact import REMINDER_SECONDS

SMALL_RUN_NODES = 100
"""The largest run in which each waiting node asks how many are here. In larger ones, only the leader's log says it."""

FIRST_REPORT = 1.0
"""Seconds until a wait is reported. A shorter one is not worth a line in the log."""


class WaitReports:
    """Emits events about a node's waits. It changes nothing in the other parts of the session."""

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
        self._was_peer_stopping = False
        """These three keep what :meth:`report` found the previous time, so that it notices a change."""

    def report(self) -> Steps[None]:
        """Say what this node waits for: after a second, again after a loss or in the last call, and each minute."""
        stage = self._follower.stage
        now = self._clock.monotonic()
        has_news = self._note_changes(now)

        if not self._is_waiting:
            self.report_at = None
            return
        if self.report_at is None or has_news:  # the wait has just begun, or its reason has changed
            self.report_at = now + FIRST_REPORT
            return
        if now < self.report_at:
            return

        # After failed rounds, the leader makes a pause that the log has explained already. Say nothing until it is
        # over, unless a member is lost.
        if now < self._follower.backoff_until and not self._has_loss:
            self.report_at = self._follower.backoff_until + FIRST_REPORT
            return

        self.report_at = now + REMINDER_SECONDS
        if stage.join is None:  # its workers have finished, and it waits for those of the others
            yield from self._report_finish()
        else:
            yield from self._report_round(time_left=stage.join.times_out_at(now) - now)

    def _note_changes(self, now: float) -> bool:
        """Note whether the reason for the wait has changed. Return whether to log it ``FIRST_REPORT`` seconds from now.

        A new reason is a member that is lost or has gone, or the start of the last call: the time in which a run with
        enough nodes waits for more.
        """
        has_loss = self._has_loss
        is_new_loss = has_loss and not self._had_loss
        self._had_loss = has_loss

        is_last_call = self._last_call_until is not None
        is_new_last_call = is_last_call and not self._was_last_call
        self._was_last_call = is_last_call

        # The store counts a stopping member as present. Only when it has gone does the count show a missing node.
        has_peer_gone = self._was_peer_stopping and not self._is_peer_stopping
        self._was_peer_stopping = self._is_peer_stopping

        # A loss starts the report's timer anew, as a new wait does, even if a report is nearly due.
        if is_new_loss or has_peer_gone:
            return True

        # A last call never puts a report off: a report that is nearly due tells of the last call anyway.
        is_report_far_off = self.report_at is not None and self.report_at > now + FIRST_REPORT
        return is_new_last_call and is_report_far_off

    @property
    def _is_waiting(self) -> bool:
        """This node waits for a round, and is no spare; or its workers have finished, and it waits for the others."""
        stage = self._follower.stage
        awaits_round = stage.join is not None and stage.assignment is None and not stage.join.is_spare
        awaits_outcome = stage.is_done and self._follower.news.outcome is None
        return awaits_round or awaits_outcome

    @property
    def _has_loss(self) -> bool:
        """The last round that this node was in has lost a member."""
        register = self._replica.last_seen
        return (
            register is not None
            and register.announced_lost_count > 0
            and register.round_id == self._follower.stage.last_member_round_id
        )

    @property
    def _is_peer_stopping(self) -> bool:
        register = self._replica.last_seen
        return register is not None and register.is_leaver_awaited

    @property
    def _last_call_until(self) -> float | None:
        """When the last call ends; None if there is none. Only the leader knows it."""
        return self._lease.term.decision.last_call_until if self._lease.term is not None else None

    @property
    def _may_guess_last_call(self) -> bool:
        """Whether this node does not lead, but can tell from the number of nodes that the run is in its last call.

        In the last call, a run that has enough nodes waits a little for more. Only the leader knows that for certain.
        """
        if self._lease.term is not None:
            return False

        register = self._replica.last_seen
        if register is not None and register.round > 0 and register.closed is None:
            return False  # a job runs, so the next round may be waiting for its old members instead

        # With the option ``segment``, only complete groups of nodes count, so their number says too little.
        rules = self._settings.rules
        is_elastic = rules.min_nodes < rules.max_nodes  # without segments, a job of fixed size has no last call
        return is_elastic and not self._settings.policy.segment_size

    def _last_call(self, node_count: int) -> float | None:
        """Return the most seconds for which the run waits for more nodes once it has enough; None if that is unknown.

        A node that does not lead counts the others only once a minute, to save calls. So it names the last call in
        advance.
        """
        until = self._last_call_until
        if until is not None:
            return max(0.0, until - self._clock.monotonic())

        has_room = 0 < node_count < self._settings.rules.max_nodes  # 0 means that the number is unknown
        return self._settings.policy.last_call_seconds if has_room and self._may_guess_last_call else None

    def _report_round(self, time_left: float) -> Steps[None]:
        """Say which nodes are there for the next round, and for how long this node still waits."""
        rules = self._settings.rules
        records = self._lease.term.records if self._lease.term is not None else ()
        present, others = split_by_nnodes(records, rules)  # the others have another --nnodes, and do not count

        # Only the leader has the records. In a small run, the other nodes ask the store for their number.
        node_count = len(present)
        if not records and rules.max_nodes <= SMALL_RUN_NODES:
            with suppress(RendezvousError):  # the number is only for the log; the session's next call shows an outage
                node_count = yield from ask(CoordinationBackend.count)

        self._reporter.emit(
            RoundAwaited,
            min_nodes=rules.min_nodes,
            here=node_count,
            present=tuple(record.addr for record in present),
            others=tuple(record.addr for record in others),
            patience=time_left,  # until the join times out
            after_loss=self._has_loss,
            last_call=self._last_call(node_count),
            is_peer_stopping=self._is_peer_stopping,
        )

    def _report_finish(self) -> Steps[None]:
        """Log the members whose workers have not finished yet.

        In a round of more than ``SMALL_RUN_NODES`` members, name only their ranks, and not their hosts.
        """
        register = self._replica.last_seen
        if register is None:
            return  # the store has lost it, so the members are unknown
        finished = register.finished_ranks
        names = {rank: f"rank {rank}" for rank in range(register.member_count) if rank not in finished}

        # In a small round, read the records too. They have the hosts, and show a finish before the register does.
        if register.member_count <= SMALL_RUN_NODES:
            with suppress(RendezvousError):  # the ranks alone will do
                view = yield from read_view(register)
                ranks = view.rank_by_member or {}
                for record in view.live_members:
                    rank = ranks[record.node_id]
                    if record.is_done:
                        names.pop(rank, None)
                    else:
                        names[rank] = f"{record.addr} (rank {rank})"

        awaited = some(list(names.values()), MOST_NAMED_NODES)
        if awaited:
            self._reporter.emit(FinishAwaited, round=register.round, reason=f"not finished: {awaited}")

    def explain_timeout(self, view: View) -> Steps[str]:
        """Return the text for a join that has run out of time."""
        others = yield from self._similar_runs(view)
        return self._timeout_text(view) + others

    def _similar_runs(self, view: View) -> Steps[str]:
        """Name the runs that missing nodes may have joined by mistake."""
        if len(view.records) >= self._settings.rules.min_nodes:
            return ""  # no node is missing

        try:
            runs = yield from ask(CoordinationBackend.runs)
        except RendezvousError:  # a user of the store may not be allowed to list them
            return ""

        run_id = self._settings.run_id
        other_runs = [run for run in runs or () if run != run_id]  # None: this backend cannot list its runs
        close_matches = get_close_matches(run_id, other_runs)
        similar = [visible(run) for run in close_matches]
        return f" This backend also has runs with a similar id: {', '.join(similar)}." if similar else ""

    def _timeout_text(self, view: View) -> str:
        """Say which round did not complete, and the most likely cause."""
        settings = self._settings
        stage = self._follower.stage
        assert stage.join is not None
        stored_round = view.register.round if view.register is not None else 0
        number = max(stage.last_left_round, stored_round) + 1  # the round after the last one that this node knows of
        waited = self._clock.monotonic() - stage.join.began_at

        trouble = self._follower.last_trouble  # why its last round could not start, or had to restart
        if stage.report.failed_connect_rounds:
            cause = stage.report.connect_error
        elif trouble.kind is Restart.UNREACHABLE:  # another member could not connect to rank 0
            cause = f"{trouble.text}."
        else:
            cause = describe_missing_nodes(view, settings.rules, settings.policy.segment_size)

        return (
            f"Round {number} of run '{settings.run_id}' (backend '{settings.backend}') did not complete in "
            f"{waited:.0f} s: {cause}"
        )
