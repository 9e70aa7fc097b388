"""Which node is bad: it ends many rounds, is slow, or is unfit (rules 17, 18 and 21). ``causes`` judges one round.

Each verdict follows from the members' reports and the register alone, so a new leader comes to the same one.
"""

from __future__ import annotations

import re
from dataclasses import replace
from statistics import median

from rdzv_engine.machine.causes import Cause, failure_cause, stall_cause
from rdzv_engine.machine.hangs import read_counts
from rdzv_engine.machine.record import Record
from rdzv_engine.machine.register import Drain, Failure, Ledger, Register, Restart, Unfit
from rdzv_engine.machine.report import shortened
from rdzv_engine.machine.rules import Policy
from rdzv_engine.machine.view import NodeGroups, View

USEFUL_ROUND = 60.0
"""Seconds that a round must move to count as progress, if the workers do not say their steps."""

SLOW = 1.5
"""A node is slow if its steps take so many times the median."""

KEPT_FAILURES, KEPT_TEXT = 20, 150
"""The ledger keeps so many failures, and so many bytes of each: all nodes read it."""

NAMED_CAUSES = 5
"""So many failures fit into the reason of a closed run."""


def cause_of_end(view: View, policy: Policy) -> Cause | None:
    """Why the register's round has ended; None after a loss or a notice, or if it did not fail."""
    register = view.register
    if register is None or register.notice or view.gone or not view.reporting:
        return None
    cause = stall_cause(view.live_members, register.round) or failure_cause(view.unfinished, register.round)
    was_shared = sum(bool(record.report.unfit) for record in view.reporting) >= _most_members(view)
    if was_shared and cause is not None and cause.node is not None and not cause.is_card_fault:
        # One worker meets such a fault first. The others wait for it, and never get there.
        return Cause(reason=f"most hosts have failed their checks, so no single host is the cause: {cause.reason}")
    drain = _aged(register, view, policy).drain
    if cause is not None and drain is not None and _has_come_back(cause, drain, register, view):
        reason = f"draining {drain.name} has not helped, so the program is the likely cause: {cause.reason}"
        return replace(cause, node=None, reason=reason)
    return cause


def cause_of_loss(view: View) -> Cause | None:
    """The loss that has ended the register's round; None after a notice, or if no member says how far it got."""
    register = view.register
    if register is None or register.notice or register.restart or not view.gone or not view.reporting:
        return None
    return Cause(reason=view.describe_loss())


def _has_come_back(cause: Cause, drain: Drain, register: Register, view: View) -> bool:
    """Whether a failure has outlived the drain of its host. One sign alone is likely with a second bad host too."""
    if cause.node is None or cause.is_card_fault or cause.suspects < drain.suspects:
        return False
    new = drain_for(cause, cause.node, view)
    # With fewer nodes, a bad sample comes to another rank in a later step, which looks like progress.
    step, last = _step(view), (register.ledger or Ledger()).step
    is_stuck = not drain.progressed or (step is not None and step == last)
    return (new.rank == drain.rank) + (new.symptom == drain.symptom) + is_stuck >= 2


def has_used_up_restarts(cause: Cause, view: View, policy: Policy) -> bool:
    """Whether a member has no restart left, and the host that ``cause`` names is to blame for that.

    An error that may be the program's must come from one host twice in a row, in a job that gets further.
    Such an error drains only one host.
    """
    register = view.register
    if register is None or cause.node is None or not any(r.report.final and r.report.allowed for r in view.reporting):
        return False
    if cause.is_card_fault:
        return True
    ledger, drain, step = register.ledger or Ledger(), drain_for(cause, cause.node, view), _step(view)
    gets_further = _got_further(register, view, policy) and (step is None or step != ledger.step)
    return gets_further and ledger.suspect == drain.name and ledger.tried != drain.symptom


def allowed_restarts(view: View) -> int:
    """The ``--max-restarts`` of members whose workers have ended the round; 0 if none have, or they do not say."""
    if view.register is None or view.register.notice or view.register.restart or view.gone:
        return 0
    return max((record.report.allowed for record in view.reporting), default=0)


def classify_unfit(view: View, groups: NodeGroups) -> Unfit | None:
    """How many members fail their checks before the next round; None if none does."""
    register = view.register
    if register is None:
        return None
    unfit = {r.node_id for r in view.reporting if r.report.unfit} - {r.node_id for r in groups.back_at_barrier}
    if not unfit:
        return None
    most = _most_members(view)
    if len(unfit) >= most:
        return Unfit.MOST
    possible = unfit.union(record.node_id for record in groups.in_round if register.must_restart)
    return Unfit.OPEN if len(possible) >= most else Unfit.FEW


def _most_members(view: View) -> int:
    """How many members are most. One alone never is."""
    return max(2, sum(not record.is_done_for_good for record in view.live_members) // 2 + 1)


def drain_for(cause: Cause, node: Record, view: View) -> Drain:
    """What to remember if ``node`` is drained."""
    symptom = shortened(re.sub(r"\d+", "", cause.symptom), KEPT_TEXT)  # what is the same on any host
    return Drain(name=name_of(node, view), rank=rank_of(node, view), symptom=symptom, suspects=cause.suspects)


def rank_of(member: Record, view: View) -> int:
    """The rank of a member in the register's round."""
    return (view.members or {})[member.node_id]


def stragglers(view: View) -> dict[str, float]:
    """The slow members by id, slowest first, each with its time per step as a multiple of the median."""
    paces = {record.node_id: record.report.pace for record in view.reporting if record.report.pace}
    if len(paces) < 3:
        return {}
    usual = median(paces.values())
    slow = [node_id for node_id, pace in paces.items() if pace >= SLOW * usual]
    return {node_id: paces[node_id] / usual for node_id in sorted(slow, key=lambda node_id: -paces[node_id])}


def name_of(node: Record, view: View) -> str:
    """The name to count and drain a node by: its host, or its id if the host has other nodes too."""
    return node.addr if sum(record.addr == node.addr for record in view.records) == 1 else node.node_id


def next_ledger(register: Register, view: View, cause: Cause | None, policy: Policy) -> Ledger:
    """Add the round that has ended to the ledger."""
    ledger = _aged(register, view, policy)
    if cause is None:
        return replace(ledger, hangs=0)
    failure = Failure(name=name_of(cause.node, view) if cause.node else "", reason=shortened(cause.reason, KEPT_TEXT))
    has_come_back = cause.node is None and bool(cause.symptom)
    is_futile = not _got_further(register, view, policy)
    return replace(
        ledger,
        failures=(*ledger.failures, failure)[-KEPT_FAILURES:],
        futile=ledger.futile + is_futile,
        hangs=ledger.hangs + 1 if is_futile and register.restart_kind is Restart.STALL else 0,
        streak=ledger.streak + bool(allowed_restarts(view)),
        suspect=failure.name or ledger.suspect,
        drain=replace(ledger.drain, age=0.0) if ledger.drain and has_come_back else ledger.drain,
    )


def _aged(register: Register, view: View, policy: Policy) -> Ledger:
    """The ledger with the time and the progress of the round that has ended."""
    old, lasted = register.ledger or Ledger(), _lasted(view)
    oldest, got_further = policy.failure_window - lasted, _got_further(register, view, policy)
    failures = tuple(replace(f, age=round(f.age + lasted, 1)) for f in old.failures if f.age <= oldest)
    drain = None
    if old.drain and old.drain.age <= oldest:
        rank = min(old.drain.rank, register.world - 1)  # the last rank of a job that has become smaller
        age = round(old.drain.age + lasted, 1)
        drain = replace(old.drain, rank=rank, age=age, progressed=old.drain.progressed or got_further)
    ledger, step = replace(old, failures=failures, drain=drain, hang=_hang(register, view)), _step(view)
    return replace(ledger, futile=0, streak=0, step=old.step if step is None else step) if got_further else ledger


def _got_further(register: Register, view: View, policy: Policy) -> bool:
    step, moved, ledger = _step(view), _moved(view), register.ledger or Ledger()
    if step is None and ledger.hang and ledger.hang == _hang(register, view):
        return False
    if ledger.step is None:
        return step is not None or moved >= USEFUL_ROUND
    has_advanced = any(record.report.advanced for record in view.reporting)
    return has_advanced or (step or 0) > ledger.step or moved >= policy.failure_window


def _step(view: View) -> int | None:
    return max((record.report.step for record in view.reporting if record.report.step is not None), default=None)


def _lasted(view: View) -> float:
    return max((record.report.lasted for record in view.reporting), default=0.0)


def _moved(view: View) -> float:
    """Seconds from the start of the round to its last move. The time of a hang is no progress."""
    stalled = [record.report for record in view.reporting if record.report.stall]
    still = ((r.lasted, max(part.seconds for part in (r.stall, r.standstill) if part)) for r in stalled)
    return max((lasted - seconds for lasted, seconds in still), default=_lasted(view))


def _hang(register: Register, view: View) -> str:
    counts = read_counts(view.live_members, register.round)
    return counts.fingerprint if counts.is_complete and stall_cause(view.live_members, register.round) else ""


def futility(ledger: Ledger) -> str:
    """The reason to close a run that gets nowhere: the last failure of each host, newest first."""
    last: dict[str, str] = {}
    for failure in reversed(ledger.failures[-ledger.futile :]):
        last.setdefault(failure.name, failure.reason)
    beyond = "" if ledger.step is None else f" beyond step {ledger.step:,}"
    rounds = "1 round has" if ledger.futile == 1 else f"{ledger.futile} rounds have"
    causes = "; ".join([*last.values()][:NAMED_CAUSES])
    verb = "hung" if ledger.hangs >= ledger.futile else "failed"
    hint = "; if the job did progress, reported steps would show that" if ledger.hangs and ledger.step is None else ""
    return f"{causes}; {rounds} {verb} without progress{beyond} (max_rounds_without_progress){hint}"
