"""The work for a decision grows in proportion to the number of nodes. Calls are counted, so no time is measured."""

from __future__ import annotations

import cProfile
import gc

import pytest

from tests.engine.machine.crowds import SITUATIONS, Crowd, lead, show


def count_calls(work, view) -> int:
    gc.collect()  # or the finalizers of earlier tests' garbage could run within the count
    profile = cProfile.Profile()
    profile.runcall(work, view)
    return sum(entry.callcount for entry in profile.getstats())


@pytest.mark.parametrize("work", [lead, show])
@pytest.mark.parametrize("name", SITUATIONS)
def test_decision_cost_grows_linearly_with_the_number_of_nodes(name, work):
    work(SITUATIONS[name](Crowd(48)))  # the first call in a process also imports modules and compiles patterns
    small, large = (count_calls(work, SITUATIONS[name](Crowd(size))) for size in (96, 384))
    assert 2 * small < large < 4.5 * small
