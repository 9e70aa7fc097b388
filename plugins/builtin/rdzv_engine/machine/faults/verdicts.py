"""What a leader does about bad nodes and notices (rules 17 to 19, and 21). ``bad_nodes`` finds them.

:class:`~rdzv_engine.machine.state.register.Ledger` compares the four counts of failed rounds that these rules use.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from zlib import crc32

from rdzv_engine.machine.faults.bad_nodes import (
    KEPT_TEXT,
    allowed_restarts,
    cause_of_end,
    cause_of_loss,
    classify_unfit,
    drain_for,
    has_broken_gpu,
    may_drain_for,
    name_of,
    next_ledger,
    rank_of,
    stragglers,
)
from rdzv_engine.machine.faults.causes import Cause, stall_cause
from rdzv_engine.machine.faults.drain_limit import counts_towards_limit, is_over_limit
from rdzv_engine.machine.faults.error_kinds import is_gpu_error, is_nvlink_fault
from rdzv_engine.machine.faults.last_resort import is_last_resort, is_out_of_restarts, must_give_up
from rdzv_engine.machine.faults.outcome import count_losses_to_announce, describe_loss
from rdzv_engine.machine.faults.swaps import FAILED_ROUNDS_BEFORE_SWAP, find_member_to_swap
from rdzv_engine.machine.state.abilities import Ability
from rdzv_engine.machine.state.placement import choose
from rdzv_engine.machine.state.record import Record, all_have_ability
from rdzv_engine.machine.state.register import (
    MOST_NAMES,
    DrainKind,
    Exclusion,
    Ledger,
    Outlook,
    Register,
    Restart,
    Unfit,
)
from rdzv_engine.machine.state.report import Notice, abridged
from rdzv_engine.machine.state.rules import Policy
from rdzv_engine.machine.state.view import NodeGroups, View

SLOW_PATIENCE = 180.0
"""Seconds that a node must be slow before it is drained. If all get slower, each reports it within a minute."""

FIRST_PAUSE = 2
LONGEST_PAUSE = 60
"""Seconds between two rounds that fail without progress. Each pause is twice as long as the last."""

LONGEST_SOFT_NOTICE = 300.0
"""Seconds after which a soft notice ends although workers are still saving, unless it has promised them more."""

RECOVERY = 30.0
"""Seconds for the last hosts to pass their checks, when a fault of most hosts has ended for the others."""

_MOST_DOUBLINGS = 10
"""Any number will do that takes :data:`FIRST_PAUSE` beyond :data:`LONGEST_PAUSE`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Intervention:
    """A change to the register of a running round."""

    register: Register
    """With the change, and still with the old revision."""
    delay: float = 0.0
    """The leader writes the change only when its decisions have asked for it for so many seconds."""
    about: str = ""
    """Names what the delay is for. The delay starts again when this name changes."""


# --- during a round ------------------------------------------------------------------------------------------


def has_time_to_save(view: View, groups: NodeGroups) -> bool:
    """Whether a notice runs. Then no failure or loss restarts the round: only :func:`find_intervention` does."""
    register = view.register
    if register is None or register.must_restart:
        return False
    if register.bootstrap is None:  # rank 0 has not opened its store, so no worker has started yet
        return False
    if not groups.in_round:  # no worker is left that could save
        return False
    if register.notice is not None:
        return True

    # A notice counts as soon as a member reports it, before it is in the register. The signal that gave the notice may
    # also have ended the member's workers, and that failure must not restart the round first.
    return any(record.report_on(register.round).notice for record in groups.in_round if not record.done)


def planned_notice(view: View, reason: str, *, admits: bool = False) -> Notice | None:
    """The soft notice that begins a restart which no fault forces. None if no worker would save."""
    seconds = max((record.report.time_to_save for record in view.reporting if not record.done), default=0.0)
    if not seconds:
        return None
    if not all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):  # an older node could not read a notice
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

    # If a member has left, the round restarts without an intervention. The exception is a running notice, which puts
    # that restart off: the code below must then end the notice.
    if groups.back_at_barrier:
        is_notice_running = has_time_to_save(view, groups)
        if not is_notice_running:
            return None

    # The usual case: there is no notice to end, and no member has reported anything about this round.
    if register.notice is None and not _has_any_report(members, register.round):
        return None

    # It takes more evidence to call a round hung if a member's report is missing. ``view.has_all_reports`` says only
    # that no unfinished member has lost its record. A member that is back at the barrier is missing in ``members`` too.
    is_no_report_missing = view.has_all_reports and not groups.back_at_barrier
    if cause := stall_cause(members, register.round, has_all_reports=is_no_report_missing):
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


def _has_any_report(members: Sequence[Record], round_number: int) -> bool:
    return any(record.report.round == round_number for record in members)


def _pass_on_notice(register: Register, view: View, members: Sequence[Record]) -> Intervention | None:
    """If a member reports that it must leave soon, write a hard notice for all. None if there is nothing new to say."""
    for record in members:
        notice = record.report_on(register.round).notice
        if notice is None:
            continue
        if record.done:  # its workers have finished, so it may leave without a restart
            continue
        if not is_replaced_by_hard_notice(register.notice, notice.seconds):
            continue

        reason = f"{record.addr} leaves: {notice.reason}"
        if not all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):  # an older node could not read a notice
            return Intervention(register=_with_restart(register, members, reason))
        notice_for_all = Notice(seconds=notice.seconds, reason=reason)
        return Intervention(register=replace(register, notice=notice_for_all, reason=reason))
    return None


def _end_notice(register: Register, notice: Notice, view: View, groups: NodeGroups, policy: Policy) -> Intervention:
    """Restart when no member that is still in the round can save any more, or when the time is over."""
    reports = [record.report_on(register.round) for record in groups.in_round if not record.done]

    # Workers that have ``stopped`` without a save will not save any more, so nobody waits for them.
    unsaved = [report for report in reports if not report.saved and not report.stopped]

    # With a ``delay``, the leader writes this register only when the time is over. It calls this function again at each
    # decision until then, so the written reason counts only the members that have still not saved.
    restarted = _with_restart_after_notice(register, notice, len(unsaved), view, groups, policy)
    if not unsaved:
        return Intervention(register=restarted)
    if not notice.soft:
        return Intervention(register=restarted, delay=notice.seconds, about="hard notice")

    # Only a member can see whether its workers are still saving. So each counts the time of a soft notice itself, and
    # reports ``out_of_time`` when that is over and no worker saves. Members that have saved or stopped report that too,
    # and count here: when their save ends, the workers of another node may only begin theirs.
    if all(report.out_of_time for report in reports):
        return Intervention(register=restarted)

    # This delay is only an upper limit, in case some member is never out of time.
    return Intervention(register=restarted, delay=max(notice.seconds, LONGEST_SOFT_NOTICE), about="soft notice")


def _with_restart_after_notice(
    register: Register, notice: Notice, unsaved: int, view: View, groups: NodeGroups, policy: Policy
) -> Register:
    """Return the register that ends a notice with a restart. ``unsaved`` members have not saved in time."""
    # Losses are not announced during a notice, so they are announced now.
    lost = count_losses_to_announce(view, groups, register.rules, policy)

    parts = [notice.reason]
    if lost:
        parts.append(describe_loss(view, groups))
    if unsaved:
        parts.append(f"nodes that have not saved in time: {unsaved}")
    else:  # a member reports ``saved`` also if a worker has raised an exception in its save
        parts.append("all workers have saved or ended")

    restarted = _with_restart(register, groups.in_round, "; ".join(parts))
    is_planned = restarted.planned and not groups.has_dropouts
    return replace(restarted, lost=lost, planned=is_planned)


def _drain_slowest(register: Register, view: View, groups: NodeGroups, policy: Policy) -> Intervention | None:
    """Drain the slowest member if it stays slow; None if there is none, or the job needs it."""
    slowdowns = stragglers(view)  # by node id: the time of a step, as a multiple of the median
    ledger = register.ledger or Ledger()

    # Only one host is drained for each rank. If its successor is slow too, that rank has more to do than the others.
    # If the job has shrunk since a drain, a rank that no longer exists counts as the last rank.
    last_rank = register.world - 1
    ranks_drained_before = {min(rank, last_rank) for rank in ledger.slow_ranks}
    slow_members = [record for record in groups.in_round if record.node_id in slowdowns]
    suspects = [record for record in slow_members if rank_of(record, view) not in ranks_drained_before]
    if not suspects:
        return None
    if not all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):  # an older node could not read a ledger
        return None

    slowest = max(suspects, key=lambda record: slowdowns[record.node_id])
    present = (*groups.in_round, *groups.newcomers)
    nodes = [record for record in present if record.has_nnodes_of(register.rules)]
    drained = room_to_drain(register, view)
    if drained is None:  # the list of drained hosts is full
        return None
    if not _can_do_without(slowest, nodes, register, policy):
        return None

    reason = f"the steps on {slowest.addr} take {slowdowns[slowest.node_id]:.1f} times as long as on the others"
    drained[name_of(slowest, view)] = Exclusion(reason=reason, kind=DrainKind.SLOWNESS)
    slow_ranks = (*ledger.slow_ranks, rank_of(slowest, view))
    ledger = replace(ledger, slow_ranks=slow_ranks[-MOST_NAMES:])  # a list in the register has a limited length
    register = replace(register, drained=drained, ledger=ledger)

    # No fault forces this restart, so workers that would save get a notice first.
    if notice := planned_notice(view, reason):
        register = replace(register, notice=notice, reason=reason)
    else:
        register = _with_restart(register, groups.in_round, reason)
    return Intervention(register=register, delay=SLOW_PATIENCE, about=slowest.node_id)


def judge_unfit(view: View, groups: NodeGroups) -> Intervention | None:
    """Write whether few or most members are unfit; None if the register says so already.

    If they are few, they leave. If they are most, the fault is not that of their hosts, and they wait until it ends.
    """
    register = view.register
    unfit = classify_unfit(view, groups)
    if register is None or unfit is register.unfit:
        return None
    if not all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):  # an older node could not read the answer
        return None

    # Most members were unfit, and now only some are. Hosts do not recover from a shared fault at the same moment, so
    # the last ones get some time before they are told to leave.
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
    """Give one more restart to a job that has none left, if a drain may save it. None if the job must fail."""
    cause = cause_of_end(view, policy)
    if cause is None or cause.suspect is None:
        return None
    candidates = groups.available(register.rules)

    # The drain for an error that has already drained a rank 0 may have been put off. It cannot wait any longer.
    ledger = register.ledger or Ledger()
    was_drain_put_off = _checksum_if_error_of_rank_0(cause, view) in ledger.rank_0_errors
    if not was_drain_put_off and not is_last_resort(cause, view, candidates, policy):
        return None

    # The host is drained only when the next round forms. Find out now whether that will happen, and drop the result.
    dry_run = account_for_last_round(register, view, candidates, policy)
    newly_drained = dry_run.drained.keys() - register.drained.keys()
    if not newly_drained:  # for example, too few nodes would be left
        return None

    reason = f"no restart is left, so the job goes on without {cause.suspect.addr}: {cause.reason}"
    return replace(
        register,
        restart=True,
        planned=False,
        outlook=Outlook.READY,  # tells the members that a next round follows after all
        reason=reason,
        trouble=None,  # the kind of the old reason, which does not fit the new one
    )


def account_for_last_round(register: Register, view: View, candidates: Sequence[Record], policy: Policy) -> Register:
    """Before the next round forms: count the failure of the last one, and drain its cause or give the job up."""
    if not all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):  # an older node could not read a ledger
        return register

    cause = cause_of_end(view, policy) or cause_of_loss(view)
    ledger = next_ledger(register, view, cause, policy)

    if not _must_count_failures(cause, register, policy):
        return _with_streak_only(register, ledger)
    if ledger == Ledger():  # there is nothing to remember, so the register gets no ledger
        return _with_ledger(register, ledger)

    # Only a round that has failed can cost a host, or end the job.
    gave_up = False
    if cause is not None:
        # Try a drain before giving up: the job may get further without that host.
        with_drain = _drain_cause(cause, replace(register, ledger=ledger), view, candidates, policy)
        if with_drain is not None:
            return with_drain
        gave_up = must_give_up(ledger, policy)
    return replace(register, ledger=replace(ledger, gave_up=gave_up))


def _must_count_failures(cause: Cause | None, register: Register, policy: Policy) -> bool:
    """Whether the failures of the last rounds may cost a host, or end the job."""
    if policy.max_node_failures or policy.max_rounds_without_progress or policy.max_hung_rounds:
        return True
    if not policy.drains_broken_gpus:
        return False

    # Without any limit, the count begins at a GPU fault. It goes on until all entries of the ledger have expired.
    if cause is not None and cause.is_gpu_fault:
        return True
    ledger = register.ledger or Ledger()
    return bool(ledger.failures) or ledger.drain is not None


def _with_streak_only(register: Register, new_ledger: Ledger) -> Register:
    """Take from ``new_ledger`` only what the pauses need."""
    # The furthest step is needed only during a streak: a later round that passes this step ends the streak.
    step = new_ledger.step if new_ledger.streak else None
    old_ledger = register.ledger or Ledger()
    return _with_ledger(register, replace(old_ledger, streak=new_ledger.streak, step=step))


def _with_ledger(register: Register, ledger: Ledger) -> Register:
    """Set the ledger. An empty one is left out, because the oldest nodes cannot read a register with any ledger."""
    return replace(register, ledger=None if ledger == Ledger() else ledger)


def _drain_cause(
    cause: Cause, register: Register, view: View, candidates: Sequence[Record], policy: Policy
) -> Register | None:
    """Drain the suspect of ``cause``, if it has failed often enough or as a last resort. None if no host is drained.

    The ledger of ``register`` must already include the failure of the last round.
    """
    node = cause.suspect
    if node is None:  # the failure points to no single host
        return None
    if not may_drain_for(cause, policy):
        return None
    drained = room_to_drain(register, view)
    if drained is None:  # the list of drained hosts is full
        return None

    ledger = register.ledger or Ledger()
    if is_over_limit(cause, ledger, register.rules):
        return None

    drain = drain_for(cause, node, view)  # what the ledger keeps of a drain: the host's name, its rank and its error
    failures_of_others = tuple(failure for failure in ledger.failures if failure.name != drain.name)
    own_failures = len(ledger.failures) - len(failures_of_others)

    is_blamed = cause.node is not None
    has_failed_too_often = is_blamed and 0 < policy.max_node_failures <= own_failures
    is_gpu_broken = policy.drains_broken_gpus and has_broken_gpu(drain.name, ledger)
    if _may_be_broken_switch(cause, ledger) and not must_give_up(ledger, policy):
        is_gpu_broken = False

    # A second bad host may need as many failures as this one before it is found.
    failures_to_find_next = own_failures
    if is_gpu_broken:  # this host is drained early, and the next one may have another error
        failures_to_find_next = max(own_failures, policy.max_node_failures)

    if has_failed_too_often or is_gpu_broken:
        rounds = "1 round" if own_failures == 1 else f"{own_failures} rounds"
    elif is_last_resort(cause, view, candidates, policy):
        rounds = "more rounds than --max-restarts allows" if is_out_of_restarts(view) else "too many rounds"
        # Any error but a GPU fault may be a bug in the program. So it must neither drain a second host, nor extend
        # a limit that the user has set.
        if not cause.is_gpu_fault:
            ledger = replace(ledger, tried=drain.symptom)
            is_default_limit = policy.outlasts_outages
            failures_to_find_next = policy.max_node_failures if is_default_limit else 0
    else:
        return None

    # An error that has already drained a rank 0 may be the outage of a server, which must not cost a host each time.
    # But this host may really be bad. So its drain is put off only as long as its failures look like one outage.
    checksum = _checksum_if_error_of_rank_0(cause, view)
    if checksum in ledger.rank_0_errors:
        if _looks_like_outage(own_failures, ledger) and _can_put_off_drain(register, view, candidates, policy):
            return None
    elif checksum is not None:
        ledger = replace(ledger, rank_0_errors=(*ledger.rank_0_errors, checksum)[-MOST_NAMES:])

    if not _can_do_without(node, candidates, register, policy):
        return None
    reason = f"it has ended {rounds}; last, {abridged(cause.reason, KEPT_TEXT)}"
    drained[drain.name] = Exclusion(reason=reason, kind=DrainKind.FAILURES)

    # Lower the counts of rounds without progress, so that the job is not given up before it finds a second host.
    limit = policy.max_rounds_without_progress or policy.max_hung_rounds
    most_counted = max(0, limit - failures_to_find_next)
    ledger = replace(
        ledger,
        failures=failures_of_others,  # if `rdzv drain --undo` lets the host in again, its count starts at zero
        futile=min(ledger.futile, most_counted),
        hangs=min(ledger.hangs, most_counted),
        streak=0,
        failed_rounds=0,
        suspect="",  # the host that was blamed last is gone
        shown_by="",
        drain=drain,  # if the same failure comes back without this host, the program is its cause
        drains=ledger.drains + 1 if counts_towards_limit(cause) else ledger.drains,
    )
    return replace(register, drained=drained, ledger=ledger)


def _may_be_broken_switch(cause: Cause, ledger: Ledger) -> bool:
    """Whether an NVLink fault follows a drain that has not helped. A broken switch would cost host after host."""
    was_drain_in_vain = ledger.drain is not None and not ledger.drain.progressed
    return was_drain_in_vain and is_nvlink_fault(cause.symptom)


def _checksum_if_error_of_rank_0(cause: Cause, view: View) -> int | None:
    """Identify an error that may come from what only rank 0 uses, such as a metrics server; None for any other."""
    if cause.node is None or rank_of(cause.node, view) != 0:
        return None
    if cause.is_gpu_fault or is_gpu_error(cause.symptom):
        return None

    # Each further hang costs a whole timeout, which is too much for the guess that a server is down.
    if view.register is not None and view.register.restart_kind is Restart.STALL:
        return None
    return crc32(drain_for(cause, cause.node, view).symptom.encode())


def _looks_like_outage(own_failures: int, ledger: Ledger) -> bool:
    """Whether a host's failures have come in a row, without training between them."""
    if ledger.failed_rounds <= 1:  # the last round has begun the series, so no retry has failed yet
        return False

    # The first retry may resume from a newer checkpoint. That counts as progress, and begins the series again.
    failures_before_series = own_failures - ledger.failed_rounds
    return failures_before_series <= 1


def _can_put_off_drain(register: Register, view: View, candidates: Sequence[Record], policy: Policy) -> bool:
    """Whether the job can still wait for the end of an outage, or else try a swap."""
    if is_out_of_restarts(view):
        return False

    ledger = register.ledger or Ledger()
    gives_up = must_give_up(ledger, policy)
    if not gives_up and ledger.failed_rounds < FAILED_ROUNDS_BEFORE_SWAP:
        return True
    if register.new_swap is not None:  # swaps have already delayed the end, and a drain would delay it further
        return True

    without_drain = replace(register, ledger=replace(ledger, gave_up=gives_up))
    return find_member_to_swap(without_drain, view, candidates, policy) is not None


def pause_before_next_round(register: Register, view: View) -> int:
    """Seconds that the next round waits. ``register`` is the result of :func:`account_for_last_round`."""
    streak = (register.ledger or Ledger()).streak
    if streak < 2:  # the first restart is immediate
        return 0

    # Each node counts its own restarts, so a bug that moves among the nodes ends more rounds than --max-restarts.
    # Further pauses would only delay the end of such a job. After a loss, a hang, a notice or a request there is no
    # pause either: allowed_restarts() is then 0.
    if streak > allowed_restarts(view):
        return 0

    # Older nodes would count a pause against their join timeout.
    if not all_have_ability(view.records, Ability.WAITS_OUT_PAUSES):
        return 0

    doublings = min(streak - 2, _MOST_DOUBLINGS)  # the second failure gets the first pause, which is not doubled
    doubled_pause = FIRST_PAUSE << doublings
    return min(doubled_pause, LONGEST_PAUSE)


# --- drains --------------------------------------------------------------------------------------------------


def room_to_drain(register: Register, view: View) -> dict[str, Exclusion] | None:
    """Return a copy of the drained names with room for one more; None if there is none.

    To make room in a full list, the oldest entry that may go is dropped. An entry must stay if a person or the node
    itself has requested the drain, or if the node is still here: it could otherwise become a member again.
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
    others = [record for record in nodes if record.node_id != node.node_id]
    return len(choose(others, register.rules.max_nodes, policy.segment)) >= register.rules.min_nodes
