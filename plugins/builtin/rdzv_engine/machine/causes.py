"""Why a round has failed or stalled, and whether one host is the cause (rules 17 and 18).

When one worker fails or hangs, all others do so too, in any order. So only their errors and their stacks count as
evidence, and never who was first.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from rdzv_engine.machine.error_kinds import is_of_gloo
from rdzv_engine.machine.hangs import Counts, read_counts
from rdzv_engine.machine.places import describe_places, describe_positions
from rdzv_engine.machine.record import Record
from rdzv_engine.machine.report import Evidence, Stall

_BLAMELESS = {
    Evidence.LOST_PEER: "lost a peer",
    Evidence.WAITED: "lost a peer",
    Evidence.ABORTED: "aborted, maybe only because they waited",
    Evidence.HIDDEN: "failed",
    Evidence.PROGRAM: "failed with an error of the program",
    Evidence.OUT_OF_MEMORY: "ran out of memory",
}
"""The failures that never count against a host, and what a reason says of each."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Cause:
    """Why a round has failed."""

    reason: str
    node: Record | None = None
    """The member to blame; None if no single one can be named."""
    symptom: str = ""
    """Its error, or where it hangs."""
    suspects: int = 1
    """Against how many members there is such evidence."""
    is_card_fault: bool = False
    """No program can have caused it."""

    @property
    def host(self) -> str:
        """The address of ``node``; empty without one."""
        return self.node.addr if self.node else ""


def failure_cause(members: Sequence[Record], number: int) -> Cause | None:
    """Say whose workers have failed by themselves in the round. Of a few such members, it always names the same."""
    failed = [record for record in members if record.report_on(number).failure]
    if not failed:
        return None
    strongest = max(record.report.evidence for record in failed)
    suspects = [record for record in failed if record.report.evidence is strongest]
    node, count = min(suspects, key=lambda record: record.addr), len(suspects)
    failure = node.report.failure
    who = "the workers on " + (node.addr if count == 1 else f"{node.addr} and {count - 1} more")
    others = (record.report_on(number) for record in members if record is not node)
    if strongest is Evidence.ABORTED and len(members) > 1 and all(is_of_gloo(report.symptom) for report in others):
        return Cause(reason=f"{who} failed: {failure}", node=node, symptom=node.report.symptom)
    if strongest in _BLAMELESS:
        return Cause(reason=f"{who} {_BLAMELESS[strongest]}: {failure}")
    # An exit without a word may be the result of another worker's abort.
    if strongest is Evidence.UNEXPLAINED and sum(record.report.evidence > Evidence.LOST_PEER for record in failed) > 1:
        return _first_to_fail(suspects)
    is_card_fault = strongest is Evidence.CARD_FAULT
    if not _are_few(suspects, members):
        verdict = "no single host is the cause" if is_card_fault else "the program is the likely cause"
        return Cause(reason=f"{who} failed, so {verdict}: {failure}")
    reason, symptom = f"{who} failed: {failure}", node.report.symptom
    return Cause(reason=reason, node=node, symptom=symptom, suspects=count, is_card_fault=is_card_fault)


def _first_to_fail(suspects: Sequence[Record]) -> Cause:
    """Tell people where to look. The order is too weak as evidence, so it blames no host."""
    first = min(suspects, key=lambda record: (record.report.lasted, record.addr))
    advice = "the log of that node has the traceback (to get the cause here, add `import rdzv_core.worker`)"
    return Cause(reason=f"the workers on {first.addr} failed first: {first.report.failure}; {advice}")


def stall_cause(members: Sequence[Record], number: int, *, has_all_reports: bool = True) -> Cause | None:
    """Say where the workers are, if the round hangs, or if some members have stalled and the others are silent.

    ``members`` are the live ones. Without ``has_all_reports``, another member lives that cannot report.
    """
    working = [record for record in members if not record.has_finished(number)]
    stalls = [(record, stall) for record in working if (stall := record.report_on(number).stall)]
    has_stalled = (
        stalls
        and all(report.stall or report.silent for report in (record.report_on(number) for record in working))
        and not any(record.report_on(number).just_ended for record in members if record.has_finished(number))
    )
    counts = read_counts(members, number, has_all_reports=has_all_reports)
    if counts.is_hang or counts.is_overdue or (has_stalled and counts.is_complete):
        return _cause_by_counts(counts, members)
    return _cause_by_stacks(stalls, working) if has_stalled else None


def _cause_by_counts(counts: Counts, members: Sequence[Record]) -> Cause:
    """A rank that has exited too early is the program's fault, and not that of its host."""
    reason = describe_positions(counts.positions)
    odd = [(record, position) for record, position in counts.positions if position.state and not position.waits]
    by_rank = sorted(odd or counts.behind, key=lambda pair: -pair[1].rank)
    suspects = list({record.node_id: (record, position) for record, position in by_rank}.values())
    symptoms = {position.state or position.where for _, position in suspects}
    if len(symptoms) != 1 or any(position.exited for _, position in suspects) or not _are_few(suspects, members):
        return Cause(reason=reason)
    node, position = min(suspects, key=lambda pair: pair[0].addr)
    if position.state or not position.where:
        reason = f"rank {position.rank} on {node.addr} is {position.state or 'behind'}; {reason}"
    return Cause(reason=reason, node=node, symptom=symptoms.pop() or "behind", suspects=len(suspects))


def _cause_by_stacks(stalls: Sequence[tuple[Record, Stall]], members: Sequence[Record]) -> Cause:
    """Where torch does not count, the stacks must show who waits."""
    reason = describe_places([(record, place) for record, stall in stalls for place in stall.places])
    reason = reason or f"the job stopped at step {max(stall.step for _, stall in stalls):,}"
    suspects = [(record, stall) for record, stall in stalls if stall.state and not _only_waits(stall)]
    if not suspects and len(stalls) == len(members):
        suspects = [(record, stall) for record, stall in stalls if not _only_waits(stall)]
    symptoms = [stall.state or _elsewhere(stall) for _, stall in suspects]
    if not suspects or not all(symptoms) or len(set(symptoms)) > 1 or not _are_few(suspects, members):
        return Cause(reason=reason)
    node, stall = min(suspects, key=lambda pair: pair[0].addr)
    if stall.state:
        reason = f"rank {stall.rank} on {node.addr} is {stall.state}; {reason}"
    return Cause(reason=reason, node=node, symptom=symptoms[0], suspects=len(suspects))


def _are_few(suspects: Sequence[object], members: Sequence[Record]) -> bool:
    return len(suspects) == 1 or 2 * len(suspects) < len(members)


def _only_waits(stall: Stall) -> bool:
    return bool(stall.places) and all(place.waits for place in stall.places)


def _elsewhere(stall: Stall) -> str:
    return next((place.where for place in stall.places if place.where and not place.waits), "")
