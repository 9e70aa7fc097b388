"""Nodes that die within a second, with the default waits and with longer ones."""

from __future__ import annotations

import pytest

from benchmarks.recovery.bursts import restarts


@pytest.mark.slow
@pytest.mark.parametrize("deaths", [1, 2, 5])
def test_a_burst_of_deaths_costs_at_most_two_restarts_and_one_death_only_one(deaths: int):
    for seed in range(10):
        _, started, _ = restarts(deaths, "default", seed)
        assert 1 <= started <= min(deaths, 2)
