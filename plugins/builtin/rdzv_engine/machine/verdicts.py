"""What a leader does about bad nodes and notices (rules 17 to 19, and 21). ``bad_nodes`` finds them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from rdzv_engine.machine.abilities import Ability
from rdzv_engine.machine.bad_nodes import (
    allowed_restarts,
    cause_of_end,
    cause_of_loss,
    classify_unfit,
    drain_for,
    has_used_up_restarts,
    name_of,
    next_ledger,
    rank_of,
    stragglers,
)
from rdzv_engine.machine.causes import Cause, stall_cause
from rdzv_engine.machine.outcome import describe_loss, losses_to_tell
from rdzv_engine.machine.placement import choose
from rdzv_engine.machine.record import Record, all_have_ability
from rdzv_engine.machine.register import (
    MOST_NAMES,
    DrainKind,
    Exclusion,
    Ledger,
    Outlook,
    Register,
    Restart,
    Unfit,
)
from rdzv_engine.machine.report import Notice
from rdzv_engine.machine.rules import Policy
from rdzv_engine.machine.view import NodeGroups, View

SLOW_PATIENCE = 180.0
"""Seconds that a node must be slow before it is drained. If all get slower, each reports it within a minute."""

FIRST_PAUSE, LONGEST_PAUSE = 2, 60
"""Seconds between two rounds that fail without progress. Each pause is twice as long as the last."""

OUTAGE, OUTAGE_STREAK = 120.0, 8
"""The default limit outlasts a fault of so many seconds. The pauses between so many failures add up to that."""

LONGEST_SOFT_NOTICE = 300.0
"""Seconds after which a soft notice ends although workers are still saving, unless it has promised them more."""

RECOVERY = 30.0
"""Seconds for the last hosts to pass their checks, when a fault of most hosts has ended for the others."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Intervention:
    """A change to the register of a running round."""

    register: Register
    """With the change, and still with the old revision."""
    delay: float = 0.0
    """Seconds for which the leader must have wanted it."""
    about: str = ""
    """With a delay: the delay starts again when this changes."""


def has_time_to_save(view: View, groups: NodeGroups) -> bool:
    """Whether a notice runs. Then no failure or loss restarts the round: only :func:`intervention` does."""
    register = view.register
    if register is None or register.must_restart or register.bootstrap is None or not groups.in_round:
        return False
    # One signal may give the notice and end the workers, so the leader may see both in one report.
    return register.notice is not None or any(r.report_on(register.round).notice for r in groups.in_round if not r.done)


def planned_notice(view: View, reason: str, *, admits: bool = False) -> Notice | None:
    """The soft notice that begins a restart which no fault forces. None if no worker would save."""
    seconds = max((record.report.time_to_save for record in view.reporting if not record.done), default=0.0)
    if not seconds or not all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):
        return None
    return Notice(seconds=seconds, reason=reason, soft=True, admits=admits)


def is_replaced_by_hard_notice(running: Notice | None, seconds: float) -> bool:
    """Whether a hard notice of so many seconds takes the place of the running one.

    A soft notice always gives way, because it has no fixed end. A hard deadline is never put off.
    """
    return running is None or running.soft or seconds < running.seconds


def intervention(view: View, groups: NodeGroups, policy: Policy) -> Intervention | None:
    """What to do about a round whose members were not told to restart; None if it may go on."""
    register, members = view.register, groups.in_round
    if register is None or register.must_restart or not members:
        return None
    if groups.back_at_barrier and not has_time_to_save(view, groups):
        return None
    if register.notice is None and not [record for record in members if record.report.round == register.round]:
        return None  # the usual case: no member has anything to report
    working = [record for record in members if not record.done]
    if cause := stall_cause(
        members, register.round, has_all_reports=view.has_all_reports and not groups.back_at_barrier
    ):
        return Intervention(
            register=_restarted(register, members, f"no worker progresses: {cause.reason}", Restart.STALL)
        )
    for record in working:
        notice = record.report_on(register.round).notice
        if notice and is_replaced_by_hard_notice(register.notice, notice.seconds):
            reason = f"{record.addr} leaves: {notice.reason}"
            if not all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):
                return Intervention(register=_restarted(register, members, reason))
            notice = Notice(seconds=notice.seconds, reason=reason)
            return Intervention(register=replace(register, notice=notice, reason=reason))
    if register.notice is not None:
        return _end_notice(register, register.notice, view, groups, policy)
    if policy.drain_stragglers and len(working) == len(members):
        return _drain_slowest(register, view, groups, policy)
    return None


def _end_notice(register: Register, notice: Notice, view: View, groups: NodeGroups, policy: Policy) -> Intervention:
    """Restart when no member that is still in the round can save any more, or when the time is over."""
    reports = [record.report_on(register.round) for record in groups.in_round if not record.done]
    unsaved = sum(not (report.saved or report.stopped) for report in reports)
    lost = losses_to_tell(view, groups, register.rules, policy)
    if unsaved:
        how = f"nodes that have not saved in time: {unsaved}"
    else:
        how = "all workers have saved or ended" if groups.has_dropouts else "all workers have saved"
    reason = "; ".join([notice.reason, *([describe_loss(view, groups)] if lost else []), how])
    restarted = _restarted(register, groups.in_round, reason)
    restarted = replace(restarted, lost=lost, planned=restarted.planned and not groups.has_dropouts)

    if not unsaved:
        return Intervention(register=restarted)
    if not notice.soft:
        return Intervention(register=restarted, delay=notice.seconds, about="hard notice")

    # Only a member can see whether its workers are still saving, so each counts the time of a soft notice itself.
    if all(report.out_of_time for report in reports):
        return Intervention(register=restarted)
    return Intervention(register=restarted, delay=max(notice.seconds, LONGEST_SOFT_NOTICE), about="soft notice")


def _drain_slowest(register: Register, view: View, groups: NodeGroups, policy: Policy) -> Intervention | None:
    slow, ledger = stragglers(view), register.ledger or Ledger()
    tried = {min(rank, register.world - 1) for rank in ledger.slow_ranks}  # these may have more to do than others
    suspects = [record for record in groups.in_round if record.node_id in slow and rank_of(record, view) not in tried]
    if not suspects or not all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):
        return None
    node = max(suspects, key=lambda record: slow[record.node_id])
    nodes = [record for record in (*groups.in_round, *groups.newcomers) if record.has_nnodes_of(register.rules)]
    kept = room_to_drain(register, view)
    if kept is None or not _can_do_without(node, nodes, register, policy):
        return None
    reason = f"the steps on {node.addr} take {slow[node.node_id]:.1f} times as long as on the others"
    ledger = replace(ledger, slow_ranks=(*ledger.slow_ranks, rank_of(node, view))[-MOST_NAMES:])
    exclusion = Exclusion(reason=reason, kind=DrainKind.SLOWNESS)
    drained = replace(register, drained={**kept, name_of(node, view): exclusion}, ledger=ledger)
    notice = planned_notice(view, reason)
    told = replace(drained, notice=notice, reason=reason) if notice else _restarted(drained, groups.in_round, reason)
    return Intervention(register=told, delay=SLOW_PATIENCE, about=node.node_id)


def judge_unfit(view: View, groups: NodeGroups) -> Intervention | None:
    """Tell the members that fail their checks whether they must leave; None if the register says so already."""
    register, unfit = view.register, classify_unfit(view, groups)
    if register is None or unfit is register.unfit or not all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):
        return None
    delay = RECOVERY if register.unfit is Unfit.MOST and unfit is not None else 0.0
    return Intervention(register=replace(register, unfit=unfit), delay=delay, about="recovery")


def restart_without_bad_host(register: Register, view: View, groups: NodeGroups, policy: Policy) -> Register | None:
    """A job is about to fail with no restart left. Restart it for nothing if the next round will drain the cause."""
    cause = cause_of_end(view, policy)
    if cause is None or not has_used_up_restarts(cause, view, policy):
        return None
    here = (*groups.in_round, *groups.back_at_barrier, *groups.newcomers)
    nodes = [record for record in here if record.has_nnodes_of(register.rules) and not record.is_done_for_good]
    if settle_round(register, view, nodes, policy).drained.keys() <= register.drained.keys():
        return None
    reason = f"no restart is left, so the job goes on without {cause.host}: {cause.reason}"
    return replace(register, restart=True, planned=False, outlook=Outlook.READY, reason=reason, trouble=None)


def settle_round(register: Register, view: View, candidates: Sequence[Record], policy: Policy) -> Register:
    """Before the next round forms: count the failure of the last one, and drain its cause or give the job up."""
    if not all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):
        return register
    cause = cause_of_end(view, policy) or cause_of_loss(view)
    ledger = next_ledger(register, view, cause, policy)
    if not (policy.max_node_failures or policy.max_futile_rounds or policy.max_hung_rounds):
        old = register.ledger or Ledger()  # keep only what the pauses need
        ledger = replace(old, streak=ledger.streak, step=ledger.step if ledger.streak else None)
        return replace(register, ledger=ledger if ledger != Ledger() else None)
    drained = cause and _drain_cause(cause, replace(register, ledger=ledger), view, candidates, policy)
    gave_up = cause is not None and _gets_nowhere(ledger, policy)
    return drained or replace(register, ledger=replace(ledger, gave_up=gave_up) if ledger != Ledger() else None)


def _gets_nowhere(ledger: Ledger, policy: Policy) -> bool:
    if 0 < policy.max_hung_rounds <= ledger.hangs:
        return True
    if not 0 < policy.max_futile_rounds <= ledger.futile:
        return False
    if not policy.outlasts_outages or ledger.streak >= OUTAGE_STREAK:
        return True
    # Losses and hangs get no pauses. They are counted apart, so they take none from the failures either.
    recent = sum(failure.age < OUTAGE for failure in ledger.failures)
    return ledger.futile - ledger.streak >= policy.max_futile_rounds and ledger.futile > recent


def _drain_cause(
    cause: Cause, register: Register, view: View, candidates: Sequence[Record], policy: Policy
) -> Register | None:
    """Return the register with the host drained; None if it stays. Its ledger has the last failure already."""
    node, ledger, kept = cause.node, register.ledger or Ledger(), room_to_drain(register, view)
    if node is None or kept is None or not policy.max_node_failures:
        return None
    drain = drain_for(cause, node, view)
    others = tuple(failure for failure in ledger.failures if failure.name != drain.name)
    count = len(ledger.failures) - len(others)
    if count >= policy.max_node_failures:
        rounds = "1 round" if count == 1 else f"{count} rounds"
    elif has_used_up_restarts(cause, view, policy):
        rounds = "more rounds than --max-restarts allows"
        ledger = ledger if cause.is_card_fault else replace(ledger, tried=drain.symptom)
    else:
        return None
    if not _can_do_without(node, candidates, register, policy):
        return None
    exclusion = Exclusion(reason=f"it has ended {rounds}; last, {ledger.failures[-1].reason}", kind=DrainKind.FAILURES)
    most = max(0, (policy.max_futile_rounds or policy.max_hung_rounds) - count)  # time to find a second bad host
    ledger = replace(
        ledger,
        failures=others,  # after `rdzv drain --undo` it starts at zero
        futile=min(ledger.futile, most),
        hangs=min(ledger.hangs, most),
        streak=0,
        suspect="",
        drain=drain,
    )
    return replace(register, drained={**kept, drain.name: exclusion}, ledger=ledger)


def pause_before(settled: Register, view: View) -> int:
    """Seconds that the next round waits. ``settled`` is the result of :func:`settle_round`.

    Each node counts its own restarts, so a bug may end more rounds than ``--max-restarts``. Those get no pause.
    Older nodes would count a pause against their join timeout.
    """
    streak = (settled.ledger or Ledger()).streak
    if not 1 < streak <= allowed_restarts(view) or not all_have_ability(view.records, Ability.WAITS_OUT_PAUSES):
        return 0
    return min(FIRST_PAUSE << min(streak - 2, 10), LONGEST_PAUSE)


def room_to_drain(register: Register, view: View) -> dict[str, Exclusion] | None:
    """Return the drained names with room for one more; None if there is none.

    A full list forgets the oldest host that a leader has drained, and that has left.
    """
    drained = dict(register.drained)
    if len(drained) < MOST_NAMES:
        return drained
    present = {name for record in view.records for name in (record.addr, record.node_id)}
    for name, exclusion in register.drained.items():
        if exclusion.kind is not DrainKind.REQUEST and name not in present:
            del drained[name]
            return drained
    return None


def _can_do_without(node: Record, nodes: Sequence[Record], register: Register, policy: Policy) -> bool:
    rest = choose([record for record in nodes if record is not node], register.rules.max_nodes, policy.segment)
    return len(rest) >= register.rules.min_nodes


def _restarted(register: Register, members: Sequence[Record], reason: str, trouble: Restart | None = None) -> Register:
    at_work = sum(not record.done for record in members)
    return replace(register, restart=True, planned=at_work == register.world, reason=reason, trouble=trouble)
