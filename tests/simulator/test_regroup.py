"""How long the remaining nodes wait after a loss."""

from __future__ import annotations

import pytest

from tests.simulator.plan import Crash, NodePlan, Plan
from tests.simulator.world import play


def seconds_of_job(deaths: int, regroup: float | None) -> float:
    crashes = tuple(Crash(at=2.0, node=3 - node) for node in range(deaths))
    nodes = (NodePlan(),) * 4
    outcome = play(Plan(seed=1, nodes=nodes, min_nodes=2, max_nodes=4, regroup=regroup, work=6.0, faults=crashes))
    assert (outcome.ok, outcome.rounds) == (True, 2)
    return outcome.seconds


@pytest.mark.parametrize(("deaths", "like", "unlike"), [(1, 0.0, 1.0), (2, 1.0, 0.0)])
def test_the_default_waits_only_after_several_losses_and_a_value_always(deaths: int, like: float, unlike: float):
    assert seconds_of_job(deaths, None) == seconds_of_job(deaths, like) != seconds_of_job(deaths, unlike)
