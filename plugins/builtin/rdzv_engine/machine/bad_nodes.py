"""Which node is bad: it ends many rounds, is slow, or is unfit (rules 17, 18 and 21). ``causes`` judges one round.

The *register* is the one value of a run that all nodes share. Its *ledger* counts the rounds that have failed; a
*futile* one made no progress. A member's *report* says how its workers are. Each verdict follows from the reports and
the register alone, so a new leader comes to the same one.

To *drain* a host is to keep it out of the next rounds. A member is *unfit* if it fails its health checks. A *notice* is
the warning that workers get before a planned restart or a preemption, so that they can save.
"""

from __future__ import annotations

import re
from dataclasses import replace
from statistics import median

from rdzv_engine.machine.causes import Cause, failure_cause, stall_cause
from rdzv_engine.machine.hangs import collect_standstills
from rdzv_engine.machine.record import Record
from rdzv_engine.machine.register import Drain, Failure, Ledger, Register, Restart, Unfit
from rdzv_engine.machine.report import shortened
from rdzv_engine.machine.rules import Policy
from rdzv_engine.machine.view import NodeGroups, View

USEFUL_ROUND = 60.0
"""Seconds that a round must move to count as progress, if the workers do not say their steps."""

SLOW = 1.5
"""A node is slow if its steps take so many times the median."""

KEPT_FAILURES = 20
KEPT_TEXT = 150
"""The ledger keeps so many failures, and so many bytes of each: all nodes read it."""

NAMED_CAUSES = 5
"""So many failures fit into the reason of a closed run."""


def cause_of_end(view: View, policy: Policy) -> Cause | None:
    """Why the register's round has ended; None after a loss or a notice, or if it did not fail."""
    register = view.register
    if register is None or register.notice or view.gone or not view.reporting:
        return None

    cause = stall_cause(view.live_members, register.round) or failure_cause(view.unfinished, register.round)
    if cause is None:
        return None

    # One worker meets a fault of most hosts first. The others wait for it, and never get there.
    blames_host = cause.node is not None and not cause.is_card_fault
    if blames_host and _are_most_unfit(view):
        return Cause(reason=f"most hosts have failed their checks, so no single host is the cause: {cause.reason}")

    drain = _advance_ledger(register, view, policy).drain
    if drain is not None and _has_come_back(cause, drain, register, view):
        reason = f"draining {drain.name} has not helped, so the program is the likely cause: {cause.reason}"
        return replace(cause, node=None, reason=reason)
    return cause


def cause_of_loss(view: View) -> Cause | None:
    """The loss that has ended the register's round; None after a notice, or if no member says how far it got."""
    register = view.register
    if register is None or register.notice or register.restart:
        return None
    if not view.gone or not view.reporting:
        return None
    return Cause(reason=view.describe_loss())


def _has_come_back(cause: Cause, drain: Drain, register: Register, view: View) -> bool:
    """Whether a failure has outlived the drain of its host, so that the program is its likely cause."""
    if cause.node is None or cause.is_card_fault:  # no program can cause a GPU fault
        return False
    if cause.suspects < drain.suspects:  # fewer hosts have it now, so the drain has helped
        return False

    new = drain_for(cause, cause.node, view)
    is_same_rank = new.rank == drain.rank
    is_same_symptom = new.symptom == drain.symptom

    # With fewer nodes, a bad sample comes to another rank in a later step, which looks like progress.
    step = _furthest_step(view)
    ledger = register.ledger or Ledger()
    failed_at_same_step = step is not None and step == ledger.step
    is_stuck = not drain.progressed or failed_at_same_step

    # One of these alone is likely with a second bad host too.
    similarities = [is_same_rank, is_same_symptom, is_stuck]
    return similarities.count(True) >= 2


def has_used_up_restarts(cause: Cause, view: View, policy: Policy) -> bool:
    """Whether a member has no restart left, and the host that ``cause`` names is to blame for that."""
    register = view.register
    if register is None or cause.node is None:
        return False

    # A job with --max-restarts=0 has had no restarts to use up.
    if not any(record.report.final and record.report.allowed for record in view.reporting):
        return False
    if cause.is_card_fault:
        return True

    # Any other error may be the program's. It must come from one host twice in a row, in a job that gets further.
    ledger = register.ledger or Ledger()
    drain = drain_for(cause, cause.node, view)
    step = _furthest_step(view)
    failed_at_same_step = step is not None and step == ledger.step
    gets_further = _has_progressed(register, view, policy) and not failed_at_same_step
    was_blamed_last = ledger.suspect == drain.name
    was_tried = ledger.tried == drain.symptom  # such an error drains only one host
    return gets_further and was_blamed_last and not was_tried


def allowed_restarts(view: View) -> int:
    """The ``--max-restarts`` of members whose workers have ended the round; 0 if none have, or they do not say."""
    register = view.register
    if register is None:
        return 0
    if register.notice or register.restart or view.gone:  # something else than a failure has ended the round
        return 0
    return max((record.report.allowed for record in view.reporting), default=0)


def classify_unfit(view: View, groups: NodeGroups) -> Unfit | None:
    """Say whether few or most members fail their checks before the next round; None if none does."""
    register = view.register
    if register is None:
        return None

    # A member that is back at the barrier has passed its checks since it reported them.
    reported = {record.node_id for record in view.reporting if record.report.unfit}
    unfit = reported - {record.node_id for record in groups.back_at_barrier}
    if not unfit:
        return None

    majority = _majority_of_members(view)
    if len(unfit) >= majority:
        return Unfit.MOST

    # Members that still stop their workers have not run their checks yet, and may fail them too.
    unchecked = {record.node_id for record in groups.in_round} if register.must_restart else set()
    return Unfit.OPEN if len(unfit | unchecked) >= majority else Unfit.FEW


def _are_most_unfit(view: View) -> bool:
    """Whether most members have failed their checks since the round ended, even if they pass them by now."""
    unfit = [record for record in view.reporting if record.report.unfit]
    return len(unfit) >= _majority_of_members(view)


def _majority_of_members(view: View) -> int:
    """How many members are most. One alone never is."""
    members = [record for record in view.live_members if not record.is_done_for_good]
    return max(2, len(members) // 2 + 1)


def drain_for(cause: Cause, node: Record, view: View) -> Drain:
    """What to remember if ``node`` is drained."""
    without_numbers = re.sub(r"\d+", "", cause.symptom)  # what is the same on any host
    symptom = shortened(without_numbers, KEPT_TEXT)
    return Drain(name=name_of(node, view), rank=rank_of(node, view), symptom=symptom, suspects=cause.suspects)


def rank_of(member: Record, view: View) -> int:
    """The rank of a member in the register's round."""
    return (view.members or {})[member.node_id]


def stragglers(view: View) -> dict[str, float]:
    """The slow members by id, slowest first, each with its time per step as a multiple of the median."""
    step_times = {record.node_id: record.report.pace for record in view.reporting if record.report.pace}
    if len(step_times) < 3:  # of two, the slow one would shift the median itself
        return {}

    usual = median(step_times.values())
    slow = [node_id for node_id, seconds in step_times.items() if seconds >= SLOW * usual]
    slow.sort(key=lambda node_id: -step_times[node_id])
    return {node_id: step_times[node_id] / usual for node_id in slow}


def name_of(node: Record, view: View) -> str:
    """The name to count and drain a node by: its host, or its id if the host has other nodes too."""
    on_same_host = [record for record in view.records if record.addr == node.addr]
    return node.addr if len(on_same_host) == 1 else node.node_id


def next_ledger(register: Register, view: View, cause: Cause | None, policy: Policy) -> Ledger:
    """Add the round that has ended to the ledger. Without a ``cause`` it did not fail."""
    ledger = _advance_ledger(register, view, policy)
    if cause is None:
        return replace(ledger, hangs=0)

    blamed = name_of(cause.node, view) if cause.node else ""
    failures = (*ledger.failures, Failure(name=blamed, reason=shortened(cause.reason, KEPT_TEXT)))

    is_futile = not _has_progressed(register, view, policy)
    is_futile_hang = is_futile and register.restart_kind is Restart.STALL
    have_workers_failed = allowed_restarts(view) > 0

    # A cause has a symptom and no node only if it has outlived a drain. Remember that for as long as it comes back.
    drain = ledger.drain
    has_come_back = cause.node is None and bool(cause.symptom)
    if drain is not None and has_come_back:
        drain = replace(drain, age=0.0)

    return replace(
        ledger,
        failures=failures[-KEPT_FAILURES:],
        futile=ledger.futile + 1 if is_futile else ledger.futile,
        hangs=ledger.hangs + 1 if is_futile_hang else 0,
        streak=ledger.streak + 1 if have_workers_failed else ledger.streak,
        suspect=blamed or ledger.suspect,
        drain=drain,
    )


def _advance_ledger(register: Register, view: View, policy: Policy) -> Ledger:
    """Return the ledger with the time and the progress of the round that has ended, but not yet with its failure."""
    old = register.ledger or Ledger()
    lasted = _seconds_lasted(view)
    has_progressed = _has_progressed(register, view, policy)

    # Clocks of two leaders are never compared, so entries grow older by the length of each round.
    oldest_kept = policy.failure_window - lasted
    kept = [failure for failure in old.failures if failure.age <= oldest_kept]
    failures = tuple(replace(failure, age=round(failure.age + lasted, 1)) for failure in kept)

    drain = None
    if old.drain and old.drain.age <= oldest_kept:
        drain = replace(
            old.drain,
            rank=min(old.drain.rank, register.world - 1),  # the last rank of a job that has become smaller
            age=round(old.drain.age + lasted, 1),
            progressed=old.drain.progressed or has_progressed,
        )

    ledger = replace(old, failures=failures, drain=drain, hang=_fingerprint_of_hang(register, view))
    if not has_progressed:
        return ledger
    step = _furthest_step(view)
    return replace(ledger, futile=0, streak=0, step=old.step if step is None else step)


def _has_progressed(register: Register, view: View, policy: Policy) -> bool:
    """Whether the job has got further in the round that has ended."""
    ledger = register.ledger or Ledger()
    step = _furthest_step(view)
    seconds_moved = _seconds_moved(view)

    # Without steps: a round that hangs exactly where the last one did has only repeated it, however long that took.
    if step is None and ledger.hang and ledger.hang == _fingerprint_of_hang(register, view):
        return False

    # No earlier round has said a step, so any step is a new one. Without one, only the time can tell.
    if ledger.step is None:
        return step is not None or seconds_moved >= USEFUL_ROUND

    # Workers that have resumed at another step, or count anew, say so: their step cannot be compared.
    if any(record.report.advanced for record in view.reporting):
        return True
    has_new_step = step is not None and step > ledger.step
    return has_new_step or seconds_moved >= policy.failure_window


def _furthest_step(view: View) -> int | None:
    steps = [record.report.step for record in view.reporting if record.report.step is not None]
    return max(steps, default=None)


def _seconds_lasted(view: View) -> float:
    return max((record.report.lasted for record in view.reporting), default=0.0)


def _seconds_moved(view: View) -> float:
    """Seconds from the start of the round to its last move. The time of a hang is no progress."""
    stalled = [record.report for record in view.reporting if record.report.stall]
    if not stalled:
        return _seconds_lasted(view)
    return max(report.lasted - report.still_seconds for report in stalled)


def _fingerprint_of_hang(register: Register, view: View) -> str:
    """What shows a later round that it hangs in the same way; empty unless this one hangs, and all have said where."""
    standstills = collect_standstills(view.live_members, register.round)
    if standstills.is_complete and stall_cause(view.live_members, register.round):
        return standstills.fingerprint
    return ""


def describe_lack_of_progress(ledger: Ledger) -> str:
    """The reason to close a run that makes no progress: the last failure of each host, newest first."""
    last_reasons: dict[str, str] = {}
    for failure in reversed(ledger.failures[-ledger.futile :]):
        last_reasons.setdefault(failure.name, failure.reason)
    causes = "; ".join(list(last_reasons.values())[:NAMED_CAUSES])

    rounds = "1 round has" if ledger.futile == 1 else f"{ledger.futile} rounds have"
    verb = "hung" if ledger.hangs >= ledger.futile else "failed"
    beyond = "" if ledger.step is None else f" beyond step {ledger.step:,}"
    reason = f"{causes}; {rounds} {verb} without progress{beyond} (max_rounds_without_progress)"

    if ledger.hangs and ledger.step is None:  # without steps, the verdict is a guess
        reason += "; if the job did progress, reported steps would show that"
    return reason
