"""What a leader does about bad nodes and notices (rules 17 to 19, and 21). ``bad_nodes`` finds them.

The *register* is the one value of a run that all nodes share, and holds the leader's latest decision. Its *ledger*
counts the rounds that have failed. A *record* is the value that a node writes about itself; the *report* in it is about
the node's workers. To *drain* a host is to keep it out of the next rounds. A member is *unfit* if it fails its checks.

A *notice* is the warning that workers get before a planned restart or a preemption, so that they can save. A *hard* one
ends on time, because a node must leave. A *soft* one lasts longer while workers save.
"""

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
from rdzv_engine.machine.outcome import count_losses_to_announce, describe_loss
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

FIRST_PAUSE = 2
LONGEST_PAUSE = 60
"""Seconds between two rounds that fail without progress. Each pause is twice as long as the last."""

OUTAGE = 120.0
"""The default limit of rounds without progress outlasts a fault of so many seconds."""

OUTAGE_STREAK = 8
"""The pauses between so many failures add up to :data:`OUTAGE`."""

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


# --- during a round ------------------------------------------------------------------------------------------


def has_time_to_save(view: View, groups: NodeGroups) -> bool:
    """Whether a notice runs. Then no failure or loss restarts the round: only :func:`find_intervention` does."""
    register = view.register
    if register is None or register.must_restart:
        return False
    if register.bootstrap is None or not groups.in_round:  # no worker has started yet, or none is left
        return False
    if register.notice is not None:
        return True

    # One signal may give the notice and end the workers, so the leader may see both in one report.
    return any(record.report_on(register.round).notice for record in groups.in_round if not record.done)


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


def find_intervention(view: View, groups: NodeGroups, policy: Policy) -> Intervention | None:
    """What to do about a round whose members were not told to restart; None if it may go on."""
    register = view.register
    members = groups.in_round
    if register is None or register.must_restart or not members:
        return None
    if groups.back_at_barrier and not has_time_to_save(view, groups):
        return None  # the round restarts anyway, for the member that has left
    if register.notice is None and all(record.report.round != register.round for record in members):
        return None  # the usual case: no member has anything to report

    has_all_reports = view.has_all_reports and not groups.back_at_barrier
    if cause := stall_cause(members, register.round, has_all_reports=has_all_reports):
        reason = f"no worker progresses: {cause.reason}"
        return Intervention(register=_with_restart(register, members, reason, Restart.STALL))

    if hard_notice := _pass_on_notice(register, view, members):
        return hard_notice
    if register.notice is not None:
        return _end_notice(register, register.notice, view, groups, policy)

    # Once a member is done, the round ends soon, and a restart would gain nothing.
    if policy.drain_stragglers and not any(record.done for record in members):
        return _drain_slowest(register, view, groups, policy)
    return None


def _pass_on_notice(register: Register, view: View, members: Sequence[Record]) -> Intervention | None:
    """Give all members the notice of one that must leave soon; None if the register has one that is as urgent."""
    for record in members:
        notice = record.report_on(register.round).notice
        if record.done or notice is None or not is_replaced_by_hard_notice(register.notice, notice.seconds):
            continue

        reason = f"{record.addr} leaves: {notice.reason}"
        if not all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):  # an older node could not read a notice
            return Intervention(register=_with_restart(register, members, reason))
        notice = Notice(seconds=notice.seconds, reason=reason)
        return Intervention(register=replace(register, notice=notice, reason=reason))
    return None


def _end_notice(register: Register, notice: Notice, view: View, groups: NodeGroups, policy: Policy) -> Intervention:
    """Restart when no member that is still in the round can save any more, or when the time is over."""
    reports = [record.report_on(register.round) for record in groups.in_round if not record.done]
    unsaved = [report for report in reports if not report.saved and not report.stopped]
    restarted = _with_restart_after_notice(register, notice, len(unsaved), view, groups, policy)

    if not unsaved:
        return Intervention(register=restarted)
    if not notice.soft:
        return Intervention(register=restarted, delay=notice.seconds, about="hard notice")

    # Only a member can see whether its workers are still saving, so each counts the time of a soft notice itself.
    if all(report.out_of_time for report in reports):
        return Intervention(register=restarted)
    return Intervention(register=restarted, delay=max(notice.seconds, LONGEST_SOFT_NOTICE), about="soft notice")


def _with_restart_after_notice(
    register: Register, notice: Notice, unsaved: int, view: View, groups: NodeGroups, policy: Policy
) -> Register:
    """Return the register that ends a notice. Only now do the members hear of those that were lost meanwhile."""
    lost = count_losses_to_announce(view, groups, register.rules, policy)

    parts = [notice.reason]
    if lost:
        parts.append(describe_loss(view, groups))
    if unsaved:
        parts.append(f"nodes that have not saved in time: {unsaved}")
    elif groups.has_dropouts:
        parts.append("all workers have saved or ended")
    else:
        parts.append("all workers have saved")

    restarted = _with_restart(register, groups.in_round, "; ".join(parts))
    return replace(restarted, lost=lost, planned=restarted.planned and not groups.has_dropouts)


def _drain_slowest(register: Register, view: View, groups: NodeGroups, policy: Policy) -> Intervention | None:
    """Drain the slowest member if it stays slow; None if there is none, or the job needs it."""
    slowdowns = stragglers(view)
    ledger = register.ledger or Ledger()

    # Only one host is drained for each rank: if the next is slow too, that rank has more to do than the others.
    last_rank = register.world - 1  # the job may have become smaller
    tried_ranks = {min(rank, last_rank) for rank in ledger.slow_ranks}
    slow_members = [record for record in groups.in_round if record.node_id in slowdowns]
    suspects = [record for record in slow_members if rank_of(record, view) not in tried_ranks]
    if not suspects or not all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):
        return None

    slowest = max(suspects, key=lambda record: slowdowns[record.node_id])
    nodes = [record for record in (*groups.in_round, *groups.newcomers) if record.has_nnodes_of(register.rules)]
    drained = room_to_drain(register, view)
    if drained is None or not _can_do_without(slowest, nodes, register, policy):
        return None

    reason = f"the steps on {slowest.addr} take {slowdowns[slowest.node_id]:.1f} times as long as on the others"
    drained[name_of(slowest, view)] = Exclusion(reason=reason, kind=DrainKind.SLOWNESS)
    slow_ranks = (*ledger.slow_ranks, rank_of(slowest, view))
    register = replace(register, drained=drained, ledger=replace(ledger, slow_ranks=slow_ranks[-MOST_NAMES:]))

    # No fault forces this restart, so workers that would save get a notice first.
    if notice := planned_notice(view, reason):
        register = replace(register, notice=notice, reason=reason)
    else:
        register = _with_restart(register, groups.in_round, reason)
    return Intervention(register=register, delay=SLOW_PATIENCE, about=slowest.node_id)


def judge_unfit(view: View, groups: NodeGroups) -> Intervention | None:
    """Tell the members that fail their checks whether they must leave; None if the register says so already."""
    register = view.register
    unfit = classify_unfit(view, groups)
    if register is None or unfit is register.unfit:
        return None
    if not all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):
        return None

    # Hosts do not recover from a shared fault at the same moment. The last ones must not be sent away for that.
    is_recovering = register.unfit is Unfit.MOST and unfit is not None
    delay = RECOVERY if is_recovering else 0.0
    return Intervention(register=replace(register, unfit=unfit), delay=delay, about="recovery")


def _with_restart(
    register: Register, members: Sequence[Record], reason: str, trouble: Restart | None = None
) -> Register:
    """Return the register that tells the members to restart. If all are at work, they stop their workers together."""
    at_work = [record for record in members if not record.done]
    return replace(register, restart=True, planned=len(at_work) == register.world, reason=reason, trouble=trouble)


# --- between two rounds --------------------------------------------------------------------------------------


def restart_without_bad_host(register: Register, view: View, groups: NodeGroups, policy: Policy) -> Register | None:
    """A job is about to fail with no restart left. Give it a free restart if the next round will drain the cause."""
    cause = cause_of_end(view, policy)
    if cause is None or not has_used_up_restarts(cause, view, policy):
        return None

    # This is only a trial. The host is drained when the next round forms.
    trial = account_for_last_round(register, view, groups.available(register.rules), policy)
    newly_drained = trial.drained.keys() - register.drained.keys()
    if not newly_drained:
        return None

    reason = f"no restart is left, so the job goes on without {cause.host}: {cause.reason}"
    return replace(register, restart=True, planned=False, outlook=Outlook.READY, reason=reason, trouble=None)


def account_for_last_round(register: Register, view: View, candidates: Sequence[Record], policy: Policy) -> Register:
    """Before the next round forms: count the failure of the last one, and drain its cause or give the job up."""
    if not all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):  # an older node could not read a ledger
        return register

    cause = cause_of_end(view, policy) or cause_of_loss(view)
    ledger = next_ledger(register, view, cause, policy)

    has_limits = policy.max_node_failures or policy.max_futile_rounds or policy.max_hung_rounds
    if not has_limits:
        # Keep only what the pauses need: the streak of failures, and the step that shows progress since.
        step = ledger.step if ledger.streak else None
        ledger = replace(register.ledger or Ledger(), streak=ledger.streak, step=step)
        return _with_ledger(register, ledger)

    # A drain comes before giving up: the job may get further without that host.
    if cause is not None:
        drained = _drain_cause(cause, replace(register, ledger=ledger), view, candidates, policy)
        if drained is not None:
            return drained

    if ledger == Ledger():
        return replace(register, ledger=None)
    gave_up = cause is not None and _must_give_up(ledger, policy)
    return replace(register, ledger=replace(ledger, gave_up=gave_up))


def _with_ledger(register: Register, ledger: Ledger) -> Register:
    """An empty ledger is left out, because the oldest nodes cannot join a run whose register has one."""
    return replace(register, ledger=None if ledger == Ledger() else ledger)


def _must_give_up(ledger: Ledger, policy: Policy) -> bool:
    """Whether too many rounds have ended without progress. A limit of 0 is none."""
    if 0 < policy.max_hung_rounds <= ledger.hangs:
        return True

    is_at_limit = 0 < policy.max_futile_rounds <= ledger.futile
    if not is_at_limit:
        return False

    # The default limit must outlast a short outage. The pauses in a long streak of failed workers have done so.
    if not policy.outlasts_outages or ledger.streak >= OUTAGE_STREAK:
        return True

    # Losses and hangs get no pauses. They are counted apart, so they take none from the failures either.
    rounds_without_pause = ledger.futile - ledger.streak
    recent_failures = [failure for failure in ledger.failures if failure.age < OUTAGE]
    has_outlasted_outage = ledger.futile > len(recent_failures)
    return rounds_without_pause >= policy.max_futile_rounds and has_outlasted_outage


def _drain_cause(
    cause: Cause, register: Register, view: View, candidates: Sequence[Record], policy: Policy
) -> Register | None:
    """Return the register with the host drained; None if it stays. Its ledger has the last failure already."""
    node = cause.node
    drained = room_to_drain(register, view)
    if node is None or drained is None or not policy.max_node_failures:
        return None

    ledger = register.ledger or Ledger()
    drain = drain_for(cause, node, view)
    failures_of_others = tuple(failure for failure in ledger.failures if failure.name != drain.name)
    own_failures = len(ledger.failures) - len(failures_of_others)

    if own_failures >= policy.max_node_failures:
        rounds = "1 round" if own_failures == 1 else f"{own_failures} rounds"
    elif has_used_up_restarts(cause, view, policy):
        rounds = "more rounds than --max-restarts allows"
        if not cause.is_card_fault:  # the program may be the cause, so this error must not drain a second host
            ledger = replace(ledger, tried=drain.symptom)
    else:
        return None

    if not _can_do_without(node, candidates, register, policy):
        return None
    reason = f"it has ended {rounds}; last, {ledger.failures[-1].reason}"
    drained[drain.name] = Exclusion(reason=reason, kind=DrainKind.FAILURES)

    # Leave the job enough rounds without progress to find a second bad host.
    limit = policy.max_futile_rounds or policy.max_hung_rounds
    most_counted = max(0, limit - own_failures)
    ledger = replace(
        ledger,
        failures=failures_of_others,  # after `rdzv drain --undo` it starts at zero
        futile=min(ledger.futile, most_counted),
        hangs=min(ledger.hangs, most_counted),
        streak=0,
        suspect="",
        drain=drain,
    )
    return replace(register, drained=drained, ledger=ledger)


def pause_before_next_round(register: Register, view: View) -> int:
    """Seconds that the next round waits. ``register`` is the result of :func:`account_for_last_round`."""
    streak = (register.ledger or Ledger()).streak
    if streak < 2:  # the first restart is immediate
        return 0

    # Each node counts its own restarts, so a bug may end more rounds than --max-restarts. Those get no pause.
    if streak > allowed_restarts(view):
        return 0

    # Older nodes would count a pause against their join timeout.
    if not all_have_ability(view.records, Ability.WAITS_OUT_PAUSES):
        return 0

    doublings = min(streak - 2, 10)  # ten are more than enough to reach the longest pause
    return min(FIRST_PAUSE << doublings, LONGEST_PAUSE)


# --- drains --------------------------------------------------------------------------------------------------


def room_to_drain(register: Register, view: View) -> dict[str, Exclusion] | None:
    """Return a copy of the drained names with room for one more; None if there is none.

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
    """Whether the other nodes are enough for a round."""
    others = [record for record in nodes if record is not node]
    return len(choose(others, register.rules.max_nodes, policy.segment)) >= register.rules.min_nodes
