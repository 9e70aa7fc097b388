"""What one leader sees of the end of one round: each fault once, and how long the next round took to form.

* The *register* is the one value of a run that all nodes share. It holds the leader's latest decision.
* A *record* is the value that a node writes about itself. Its *report* is the part about the node's round and workers.
* A *view* has the register and the records of all live nodes. ``view.gone`` are the members without a record.
* A *notice* is the warning that workers get before a planned restart or a preemption, so that they can save. A member
  that must leave soon gives one.
* A leader is *informed* if it has been in contact with the store for a whole TTL.
"""

from __future__ import annotations

from dataclasses import replace

from rdzv_core.events import MembersLost, NodeFailed, NodesWaiting, NoticeGiven, RoundStalled
from rdzv_engine.machine.bad_nodes import cause_of_end
from rdzv_engine.machine.causes import Cause, failure_cause, stall_cause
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
        self._emit = reporter.emit
        self._has_seen_members = False

        self._reported: set[str] = set()
        """The ids of the members that were reported as lost, or as leaving."""
        self._leavers: dict[str, str] = {}
        """The reasons of the other members that have given notice, by id."""
        self._drained_by_hand: set[str] = set()
        """The ids of those among them that a person has drained."""
        self._has_reported_notice = False
        self._crash: tuple[str, str] | None = None
        """Host and reason of an error of the workers' own. Their node may be lost before the round is over."""

        self._counted_until: float | None = None
        self._is_short = False
        """At that time, there were too few nodes for the next round."""
        self.idle_seconds = 0.0
        """Since this leader first saw that the round must end."""
        self.short_seconds = 0.0
        """The part of these during which there were too few nodes."""

    def saw(self, register: Register, view: View, now: float) -> None:
        """Take in a register of this round, and the nodes."""
        if not self._has_seen_members and view.members is not None:
            self._has_seen_members = True
            self._skip_earlier_losses(register, view)
        self._count_idle_time(register, view, now)
        self._note_reports(view)

        if register.notice is not None:
            self._note_drained(register, register.notice.reason, view)
            # All nodes may give notice, one after the other. Report the first at once, and the rest at the restart.
            if register.must_restart or not self._has_reported_notice:
                self._emit_leavers(view)

    def _skip_earlier_losses(self, register: Register, view: View) -> None:
        """Do not repeat what an earlier leader has reported. That one also knew which members had given notice."""
        are_all_counted = register.lost >= len(view.gone)
        has_notice_ended = register.notice is not None and register.must_restart
        if are_all_counted or has_notice_ended:
            self._reported.update(view.gone)

    def _note_reports(self, view: View) -> None:
        """Keep what the members report, because their records may be gone when the round ends."""
        reporting = view.reporting
        if any(record.report.failure and record.report.evidence >= Evidence.OWN_ERROR for record in reporting):
            cause = failure_cause(view.unfinished, self.number)
            if cause is not None:
                host = cause.host if cause.is_card_fault else ""  # other errors may follow from the loss of a peer
                self._crash = (host, cause.reason)

        for record in reporting:
            notice = record.report.notice
            if notice is not None:
                self._leavers[record.node_id] = f"{record.addr} leaves: {notice.reason}"

    def wrote(self, before: Register, register: Register, view: View, now: float) -> None:
        """This leader has written ``register``, which names the same round."""
        self.saw(register, view, now)
        if register.lost and not before.lost:
            unnamed = register.lost if view.members is None else 0  # without the list of members, only a number
            self._emit_lost(register, view, view.gone, unnamed=unnamed)

        # New nodes restart the round at once, or after a notice. A notice for which no member leaves is theirs.
        restarts_for_new_nodes = register.planned and register.restart_kind is Restart.ADMISSION
        is_new_notice = register.notice is not None and before.notice is None
        gives_notice_for_new_nodes = is_new_notice and not self._leavers
        if (restarts_for_new_nodes or gives_notice_for_new_nodes) and not before.must_restart:
            self._emit(NodesWaiting, round=self.number, waiting=len(view.records) - len(view.live_members))

    def end(self, before: Register, view: View, policy: Policy, *, is_closed: bool) -> None:
        """The next round has formed, or the run is closed. So all members have added their evidence."""
        # A leader that is not informed may close the run. It cannot know then that silent members are lost (rule 3).
        lost = view.gone
        if is_closed and not view.is_informed:
            lost = tuple(node_id for node_id in lost if node_id in view.withdrawn)
        self._emit_lost(before, view, lost)

        stall = stall_cause(view.live_members, self.number) if view.reporting else None
        cause = _explained_cause(before, view, policy)
        if stall is not None and cause is not None:
            self._emit_stall(view, cause.host, cause.reason)
        elif stall is not None:
            self._emit_stall(view, "", stall.reason)  # no host is blamed
        elif before.restart_kind is Restart.STALL:
            self._emit_stall(view, "", before.reason)  # the reports of the stall are gone
        elif cause is not None:
            self._emit(NodeFailed, round=self.number, host=cause.host, reason=cause.reason)
        elif self._crash is not None:
            host, reason = self._crash
            self._emit(NodeFailed, round=self.number, host=host, reason=reason)

    def _count_idle_time(self, register: Register, view: View, now: float) -> None:
        if not register.must_restart:  # a silent member may have come back
            self._counted_until = None
            self.idle_seconds = 0.0
            self.short_seconds = 0.0
            return

        if self._counted_until is not None:
            seconds = now - self._counted_until
            self.idle_seconds += seconds
            if self._is_short:
                self.short_seconds += seconds

        self._counted_until = now
        self._is_short = _count_usable_nodes(register, view) < register.rules.min_nodes

    def _note_drained(self, register: Register, reason: str, view: View) -> None:
        """During a notice, the members that are drained leave too."""
        for record in view.live_members:
            exclusion = register.drain_reason(record.node_id, record.addr)
            if exclusion is None:
                continue
            self._leavers[record.node_id] = reason
            if exclusion.kind is DrainKind.REQUEST:
                self._drained_by_hand.add(record.node_id)

    def _emit_leavers(self, view: View) -> None:
        new = [node_id for node_id in self._leavers if node_id not in self._reported]
        by_hand = [node_id for node_id in new if node_id in self._drained_by_hand]
        others = [node_id for node_id in new if node_id not in self._drained_by_hand]
        self._emit_notice(others, view, by_hand=False)
        self._emit_notice(by_hand, view, by_hand=True)

    def _emit_notice(self, node_ids: list[str], view: View, *, by_hand: bool) -> None:
        if not node_ids:
            return
        self._reported.update(node_ids)
        self._has_reported_notice = True
        self._emit(
            NoticeGiven,
            round=self.number,
            reason=self._leavers[node_ids[0]],
            node_ids=tuple(node_ids),
            hosts=view.hosts_of(node_ids),
            by_hand=by_hand,
        )

    def _emit_lost(self, register: Register, view: View, gone: tuple[str, ...], unnamed: int = 0) -> None:
        """Report the members that are gone, each once. Those that have given notice, or are drained, are not lost."""
        self._emit_leavers(view)

        new = [node_id for node_id in gone if node_id not in self._reported]
        lost = tuple(node_id for node_id in new if not register.drain_reason(node_id, view.hosts.get(node_id, "")))
        self._reported.update(lost)

        count = len(lost) if lost else unnamed
        if count:
            self._emit(MembersLost, round=self.number, lost=count, node_ids=lost, hosts=view.hosts_of(lost))

    def _emit_stall(self, view: View, host: str, reason: str) -> None:
        seconds = _standstill_seconds(view)
        self._emit(RoundStalled, round=self.number, host=host, reason=reason, seconds=seconds, step=_highest_step(view))


def _explained_cause(register: Register, view: View, policy: Policy) -> Cause | None:
    """Return the cause of the round's end. If its host could be drained, but the list is full, the reason says so."""
    cause = cause_of_end(view, policy)
    if cause is None or cause.node is None or not policy.max_node_failures:
        return cause
    if room_to_drain(register, view) is not None:
        return cause

    remark = f"no host can be drained, because {MOST_NAMES} are kept out already (see `rdzv drain --undo`)"
    return replace(cause, reason=f"{cause.reason}; {remark}")


def _count_usable_nodes(register: Register, view: View) -> int:
    """Return the number of live nodes that are not drained."""
    if not register.drained:  # the usual case needs no scan
        return len(view.records)
    return len([record for record in view.records if not register.drain_reason(record.node_id, record.addr)])


def _standstill_seconds(view: View) -> float:
    """The seconds for which no member had moved, as they have reported."""
    seconds = [record.report.still_seconds for record in view.reporting]
    return min([still for still in seconds if still], default=0.0)


def _highest_step(view: View) -> int:
    steps = []
    for record in view.reporting:
        report = record.report
        if report.stall is not None:
            steps.append(report.stall.step)
        else:
            steps.append(report.step or 0)
    return max(steps, default=0)
