"""Finds the smallest plan that still breaks an invariant, and reports what happens in it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

from tests.simulator.plan import Fault, Plan
from tests.simulator.world import Outcome, play

__all__ = ["explain", "shrink"]


def shrink(plan: Plan, breaks: Callable[[Plan], bool]) -> Plan:
    """Take away from a plan that breaks, as long as it still does: faults, nodes, and what makes faults worse.

    Args:
        plan: A plan that breaks.
        breaks: Plays a plan, and says whether it breaks in the same way.
    """
    smaller: Plan | None = plan
    while smaller is not None:
        plan = smaller
        smaller = next((p for p in _smaller(plan) if breaks(p)), None)
    return plan


def explain(outcome: Outcome, *, shrunk: bool = True) -> str:
    """Return the transcript of the smallest plan that fires the same check, and how to play it again."""
    plan = outcome.plan
    if shrunk:
        plan = shrink(plan, lambda smaller: play(smaller).check == outcome.check)

    replay = play(plan, transcript=True)
    lines = [
        *replay.transcript,
        f"seed {plan.seed}: {replay.law or 'nothing broke'}: {replay.sentence}",
        *(f"  {ending}" for ending in replay.endings),
        f"closed: {replay.closed}; {replay.rounds} rounds, {replay.returns} returns, {replay.seconds:.1f} s",
        "Play it again: python -m tests.simulator --plan - <<'END'",
        plan.to_json(),
        "END",
    ]
    return "\n".join(lines)


def _smaller(plan: Plan) -> Iterator[Plan]:
    for index in range(len(plan.faults)):
        yield replace(plan, faults=plan.faults[:index] + plan.faults[index + 1 :])

    last = len(plan.nodes) - 1
    if last >= plan.min_nodes and not any(_strikes(fault, last) for fault in plan.faults):
        yield replace(plan, nodes=plan.nodes[:-1])

    for index, node in enumerate(plan.nodes):
        simpler = replace(node, flaps=node.flaps - 1) if node.flaps else replace(node, start=0.0)
        if simpler != node:
            yield replace(plan, nodes=(*plan.nodes[:index], simpler, *plan.nodes[index + 1 :]))

    defaults = Plan(seed=plan.seed, nodes=plan.nodes, min_nodes=plan.min_nodes, max_nodes=plan.max_nodes)
    for name in ("uneven", "collective", "placement", "last_call", "work", "max_restarts", "leave_timeout"):
        if name == "placement" and plan.segment:
            continue  # segments need their placement
        if getattr(plan, name) != getattr(defaults, name):
            yield replace(plan, **{name: getattr(defaults, name)})


def _strikes(fault: Fault, place: int) -> bool:
    return getattr(fault, "node", None) == place or place in getattr(fault, "nodes", ())
