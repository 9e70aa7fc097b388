"""What one leader sees of the end of one round: each fault once, and how long the next round took to form."""

from __future__ import annotations

from dataclasses import replace

from rdzv_core.events import MembersLost, NodeFailed, NodesWaiting, NoticeGiven, RoundStalled
from rdzv_engine.machine.bad_nodes import cause_of_end
from rdzv_engine.machine.causes import failure_cause, stall_cause
from rdzv_engine.machine.register import MOST_NAMES, DrainKind, Register, Restart
from rdzv_engine.machine.report import Evidence
from rdzv_engine.machine.rules import Policy
from rdzv_engine.machine.verdicts import room_to_drain
from rdzv_engine.machine.view import View
from rdzv_engine.node.reporter import Reporter


class RoundFaults:
    """Reports the faults of the round with this number, also those that come while it ends for another one."""

    def __init__(self, number: int, reporter: Reporter) -> None:
        self.number = number
        self._tell = reporter.tell
        self._is_new = True
        self._told: set[str] = set()
        """The ids of the members that were reported as lost, or as leaving."""
        self._leavers: dict[str, str] = {}
        """The reasons of the other members that have given notice, by id."""
        self._drained_by_hand: set[str] = set()
        """The ids of those among them that a person has drained."""
        self._has_told_notice = False
        self._crash: tuple[str, str] | None = None
        """Host and reason of an error of the workers' own. Their node may be lost before the round is over."""
        self._seen_at: float | None = None
        self._is_short = False
        self.idle = self.short = 0.0
        """See :class:`~rdzv_core.events.RoundDecided`."""

    def saw(self, register: Register, view: View, now: float) -> None:
        """Take in a register of this round, and the nodes."""
        if self._is_new and view.members is not None:
            self._is_new = False
            if register.lost >= len(view.gone) or (register.notice and register.must_restart):
                self._told.update(view.gone)  # an earlier leader has reported them, and knew which had given notice
        self._keep_time(register, view, now)
        if reporting := view.reporting:
            own = [r for r in reporting if r.report.failure and r.report.evidence >= Evidence.OWN_ERROR]
            if own and (cause := failure_cause(view.unfinished, self.number)):
                self._crash = cause.host if cause.is_card_fault else "", cause.reason  # others may follow from a loss
            for record in reporting:
                if notice := record.report.notice:
                    self._leavers[record.node_id] = f"{record.addr} leaves: {notice.reason}"
        if register.notice is not None:
            self._note_drained(register, register.notice.reason, view)
            if register.must_restart or not self._has_told_notice:  # all nodes may give notice, one after the other
                self._tell_leavers(view)

    def wrote(self, before: Register, register: Register, view: View, now: float) -> None:
        """This leader has written ``register``, which names the same round."""
        self.saw(register, view, now)
        if register.lost and not before.lost:
            self._tell_lost(register, view, view.gone, unnamed=register.lost if view.members is None else 0)
        is_for_newcomers = register.planned and register.restart_kind is Restart.ADMISSION
        gives_notice = register.notice is not None and before.notice is None and not self._leavers
        if (is_for_newcomers or gives_notice) and not before.must_restart:
            self._tell(NodesWaiting, round=self.number, waiting=len(view.records) - len(view.live_members))

    def end(self, before: Register, view: View, policy: Policy, *, is_closed: bool) -> None:
        """The next round has formed, or the run is closed. So all members have added their evidence."""
        are_lost = view.is_informed or not is_closed
        self._tell_lost(before, view, tuple(name for name in view.gone if are_lost or name in view.withdrawn))
        stall = stall_cause(view.live_members, self.number) if view.reporting else None
        cause = cause_of_end(view, policy)
        if cause and cause.node and policy.max_node_failures and room_to_drain(before, view) is None:
            remark = f"no host can be drained, because {MOST_NAMES} are kept out already (see `rdzv drain --undo`)"
            cause = replace(cause, reason=f"{cause.reason}; {remark}")

        if stall or before.restart_kind is Restart.STALL:
            host, reason = (cause.host, cause.reason) if cause and stall else ("", (stall or before).reason)
            self._tell(
                RoundStalled, round=self.number, host=host, reason=reason, seconds=_standstill(view), step=_step(view)
            )
        elif cause:
            self._tell(NodeFailed, round=self.number, host=cause.host, reason=cause.reason)
        elif self._crash:
            self._tell(NodeFailed, round=self.number, host=self._crash[0], reason=self._crash[1])

    def _keep_time(self, register: Register, view: View, now: float) -> None:
        if not register.must_restart:  # a silent member may have come back
            self._seen_at, self.idle, self.short = None, 0.0, 0.0
            return
        if self._seen_at is not None:
            self.idle += now - self._seen_at
            self.short += now - self._seen_at if self._is_short else 0.0
        drained = sum(bool(register.drain_reason(r.node_id, r.addr)) for r in view.records) if register.drained else 0
        self._seen_at, self._is_short = now, len(view.records) - drained < register.rules.min_nodes

    def _note_drained(self, register: Register, reason: str, view: View) -> None:
        for record in view.live_members:
            exclusion = register.drain_reason(record.node_id, record.addr)
            if exclusion is None:
                continue
            self._leavers[record.node_id] = reason
            if exclusion.kind is DrainKind.REQUEST:
                self._drained_by_hand.add(record.node_id)

    def _tell_leavers(self, view: View) -> None:
        new = [name for name in self._leavers if name not in self._told]
        self._tell_notice([name for name in new if name not in self._drained_by_hand], view, by_hand=False)
        self._tell_notice([name for name in new if name in self._drained_by_hand], view, by_hand=True)

    def _tell_notice(self, names: list[str], view: View, *, by_hand: bool) -> None:
        if not names:
            return
        self._told.update(names)
        self._has_told_notice = True
        self._tell(
            NoticeGiven,
            round=self.number,
            reason=self._leavers[names[0]],
            node_ids=tuple(names),
            hosts=view.hosts_of(names),
            by_hand=by_hand,
        )

    def _tell_lost(self, register: Register, view: View, gone: tuple[str, ...], unnamed: int = 0) -> None:
        """Members that have given notice, or are drained, were to leave."""
        self._tell_leavers(view)
        lost = tuple(n for n in gone if n not in self._told and not register.drain_reason(n, view.hosts.get(n, "")))
        self._told.update(lost)
        if count := len(lost) or unnamed:
            self._tell(MembersLost, round=self.number, lost=count, node_ids=lost, hosts=view.hosts_of(lost))


def _standstill(view: View) -> float:
    """The seconds for which no member had moved, as they have reported."""
    return min(filter(None, (record.report.still_seconds for record in view.reporting)), default=0.0)


def _step(view: View) -> int:
    reports = (record.report for record in view.reporting)
    return max((report.stall.step if report.stall else report.step or 0 for report in reports), default=0)
