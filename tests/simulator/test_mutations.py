"""Test the tests: each repair of the protocol that is taken out is missed, and a named invariant says so."""

from __future__ import annotations

import pytest

from tests.simulator.draw import draw
from tests.simulator.mutations import MUTATIONS
from tests.simulator.world import play

RARE = {
    "a superseded node is not told",
    "an old life is written over a new one",
    "an overstayer is taken for a newcomer",
    "no hold",
    "the finished wait for nodes that are all gone",
    "old rosters are decided from",
    "shutdown closes whatever round it is",
    "shutdown looks once",
}
"""Repairs that few schedules miss, so that it takes many seconds to find one."""


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.slow if name in RARE else ()) for name in MUTATIONS]
)
def test_a_repair_that_is_taken_out_breaks_an_invariant(name: str):
    mutation = MUTATIONS[name]
    others: dict[str, int] = {}
    with mutation.applied():
        for seed in range(mutation.within):
            outcome = play(draw(seed, kinds=mutation.kinds), make_backend=mutation.make_backend)
            if outcome.law in mutation.laws:
                return
            if outcome.law is not None:
                others[outcome.law] = others.get(outcome.law, 0) + 1
    pytest.fail(
        f"rule {mutation.rule} ({mutation.says}) was taken out, and none of {', '.join(sorted(mutation.laws))} broke "
        f"in {mutation.within} schedules of {', '.join(mutation.kinds)}; others that did: {others or 'none'}"
    )
