"""Each check of the simulator can fail: a planted bug or a hand-written history fires it."""

from __future__ import annotations

import ast
from collections import Counter
from pathlib import Path

import pytest

from tests.simulator.histories import HISTORIES, History
from tests.simulator.journal import Broken
from tests.simulator.mutations import MUTATIONS
from tests.simulator.world import play


def find_checks() -> list[str]:
    """Return the name of the enclosing function, for each place in the simulator that creates a ``Broken``."""
    names = []
    for path in Path(__file__).parent.rglob("*.py"):
        functions = [node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.FunctionDef)]
        for function in functions:
            calls = [node for node in ast.walk(function) if isinstance(node, ast.Call)]
            names += [function.name for call in calls if ast.unparse(call.func).endswith("Broken")]
    return names


def test_each_check_has_a_mutation_or_a_history():
    fired = {mutation.check for mutation in MUTATIONS.values()} | set(HISTORIES.values())
    assert set(find_checks()) == fired


def test_each_check_has_a_function_and_a_name_of_its_own():
    """Otherwise one check could hide behind another that fires."""
    assert [name for name, count in Counter(find_checks()).items() if count > 1] == []


@pytest.mark.parametrize("history", HISTORIES)
def test_a_history_fires_its_check(history: History):
    with pytest.raises(Broken) as caught:
        history()
    assert caught.value.check == HISTORIES[history]


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.parametrize("name", MUTATIONS)
def test_a_mutation_fires_its_check(name: str):
    mutation = MUTATIONS[name]
    fired = Counter()
    for seed in (mutation.seed, *range(mutation.within)):
        plan = mutation.plan(seed)
        with mutation.applied():
            outcome = play(plan, make_backend=mutation.make_backend)

        if outcome.check == mutation.check:
            print(f"seed={seed}")
            assert play(plan).ok, "this schedule also breaks without the mutation"
            return
        fired[outcome.check] += 1

    pytest.fail(f"Rule {mutation.rule} says: {mutation.says}. {mutation.check} missed its removal. Fired: {fired}")
