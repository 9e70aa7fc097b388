"""Which node is bad: it stalls, fails again and again, or is slow (rules 17 and 18).

Each verdict follows from the members' reports and the register alone, so a new leader comes to the same one. To find
who was first, it compares how long each member had been in the round, and no times of day.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median

from rdzv_core.dynamic.machine.record import Record
from rdzv_core.dynamic.machine.register import Failure, Ledger, Register
from rdzv_core.dynamic.machine.report import shortened
from rdzv_core.dynamic.machine.rules import Policy
from rdzv_core.dynamic.machine.standing import View

CLEAR_LEAD = 1.0
"""Seconds by which a worker must have stopped before the others to be the cause, if nothing else tells them apart."""

USEFUL_ROUND = 60.0
"""Seconds that a round must last to count as progress, if the workers do not say their steps."""

SLOW = 1.5
"""A node is slow if its steps take so many times the median."""

KEPT_FAILURES, KEPT_TEXT = 20, 150
"""The ledger keeps so many failures, and so many bytes of each: all nodes read it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Cause:
    """Why a round has failed."""

    node: Record | None
    """The member to blame; None if no single one can be named."""
    reason: str

    @property
    def host(self) -> str:
        """The address of ``node``; empty without one."""
        return self.node.addr if self.node else ""


def stall_cause(members: Sequence[Record], number: int) -> Cause | None:
    """Say who stopped first, if the workers of all these members of the round have stalled."""
    stalls = [(record, stall) for record in members if (stall := record.report_on(number).stall)]
    if not stalls or len(stalls) < len(members):
        return None
    stopped = {record.node_id: record.report.lasted - stall.seconds for record, stall in stalls}
    stalls.sort(key=lambda pair: (not pair[1].state, pair[1].step, stopped[pair[0].node_id]))
    (node, first), *others = stalls
    lead = min((stopped[record.node_id] for record, _ in others), default=0.0) - stopped[node.node_id]
    is_early = bool(others) and lead >= CLEAR_LEAD
    is_alone = all(stall.step > first.step or (first.state and not stall.state) for _, stall in others)
    reason = f"rank {first.rank} on {node.addr} stopped at step {first.step:,}"
    if is_early:
        reason += f", {lead:.0f} s before the others"
    elif not is_alone:
        reason += ", together with others"
    return Cause(node=node if is_early or is_alone else None, reason=reason + (first.state and f" ({first.state})"))


def failure_cause(members: Sequence[Record], number: int) -> Cause | None:
    """Say whose workers failed first in the round. Those of the others fail because a peer has gone."""
    failed = [record for record in members if record.report_on(number).failure]
    if not failed:
        return None
    first = min(failed, key=lambda record: record.report.lasted)
    return Cause(node=first, reason=f"the workers on {first.addr} failed: {first.report.failure}")


def cause_of_end(view: View) -> Cause | None:
    """Why the register's round has ended; None if a member was lost, or if it did not fail."""
    if view.register is None or view.gone:
        return None
    members, number = view.live_members, view.register.round
    return stall_cause(members, number) or failure_cause(members, number)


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
    old = register.ledger or Ledger()
    reports = [record.report_on(register.round) for record in view.live_members]
    lasted = max((report.lasted for report in reports), default=0.0)
    failures = [
        replace(f, age=round(f.age + lasted, 1)) for f in old.failures if f.age + lasted <= policy.failure_window
    ]
    if cause is not None:
        failures.append(
            Failure(name=name_of(cause.node, view) if cause.node else "", reason=shortened(cause.reason, KEPT_TEXT))
        )
    step = max((report.step for report in reports if report.step is not None), default=None)
    if old.step is None:
        got_further = step is not None or lasted >= USEFUL_ROUND
    else:  # a long round counts too: some programs count their steps from 0 in each epoch
        got_further = (step or 0) > old.step or lasted >= policy.failure_window
    return Ledger(
        failures=tuple(failures[-KEPT_FAILURES:]),
        step=step if got_further and step is not None else old.step,
        futile=0 if got_further else old.futile + (cause is not None),
    )


def futility(ledger: Ledger) -> str:
    """The reason to close a run that gets nowhere: the last failure of each host."""
    last = {failure.name: failure.reason for failure in ledger.failures[-ledger.futile :]}
    beyond = "" if ledger.step is None else f" beyond step {ledger.step:,}"
    rounds = "1 round has" if ledger.futile == 1 else f"{ledger.futile} rounds have"
    return f"{rounds} failed without progress{beyond}: {'; '.join(last.values())}"
