"""Each rule of the checker, on a run that breaks it and on the healthy run that looks most like it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.chaos.checker import RECOVERY, RULES, Disturbance, Observations, Result, violations


def round_of(places: str, number: int = 1, began: float = 0, ended: float = 100) -> list[Result]:
    """Return the results of a correct round. Each digit is a node."""
    shared = {"round": number, "master_addr": places[0], "master_port": int(began), "began": began, "ended": ended}
    return [
        Result(node=name, place=int(name), address=name, rank=rank, size=len(places), **shared)
        for rank, name in enumerate(places)
    ]


def fault(places: str, began: float, ended: float, *, loses_data: bool = False) -> Disturbance:
    return Disturbance(name="", places=[*map(int, places)], began=began, ended=ended, loses_data=loses_data)


def run(results: list[Result], *faults: Disturbance, min_nodes: int = 2, all_nodes: int = 5) -> Observations:
    return Observations(results=results, disturbances=[*faults], min_nodes=min_nodes, max_nodes=3, all_nodes=all_nodes)


FIRST, SECOND = round_of("01")
ONE_NUMBER = round_of("01", 1, 50, 100) + round_of("23", 1, 100, 200)
AT_ONCE = round_of("01") + round_of("23", 2, 50, 200)
CUT = fault("01", 40, 100)

CASES = {
    "two rounds in turn": (run(round_of("01") + round_of("102", 2, 100, 200)), ""),
    "a member never returns": (run([SECOND]), ""),
    "a double rank": (run([SECOND, replace(SECOND, node="2")], CUT), "ranks"),
    "a rank too high": (run([FIRST, replace(SECOND, rank=2)]), "ranks"),
    "a negative rank": (run([FIRST, replace(SECOND, rank=-1)]), "ranks"),
    "two sizes": (run([FIRST, replace(SECOND, size=3)]), "agreement"),
    "the master is not rank 0": (run([replace(FIRST, rank=1), replace(SECOND, rank=0)]), "agreement"),
    "two masters": (run([FIRST, replace(SECOND, master_port=7)]), "numbers overlap"),
    "one number after a cut": (run(ONE_NUMBER, CUT), "numbers"),
    "one number after lost data": (run(ONE_NUMBER, fault("", 70, 80, loses_data=True)), ""),
    "data was lost long before": (run(ONE_NUMBER, fault("", 0, 10, loses_data=True)), "numbers"),
    "data is lost later": (run(ONE_NUMBER, fault("", 110, 120, loses_data=True)), "numbers"),
    "too few nodes": (run(round_of("0")), "size"),
    "too many nodes": (run(round_of("0123")), "size"),
    "an earlier round": (run(round_of("01", 2) + round_of("01", 1, 100, 200)), "order"),
    "a number again": (run(round_of("01") + round_of("01", 1, 100, 200), fault("", 1, 2, loses_data=True)), "order"),
    "new nodes count anew": (run(round_of("01", 2) + round_of("23", 1, 100, 200)), ""),
    "two rounds without a fault": (run(AT_ONCE), "overlap"),
    "two rounds during a cut": (run(AT_ONCE, CUT), ""),
    "one old member is not cut off": (run(AT_ONCE, fault("0", 40, 100)), "overlap"),
    "the cut comes later": (run(AT_ONCE, fault("01", 60, 100)), "overlap"),
    "they recover in time": (run(AT_ONCE, fault("01", 40, 100 - RECOVERY)), ""),
    "they recover late": (run(AT_ONCE, fault("01", 40, 99 - RECOVERY)), "overlap"),
    "two cuts in a row": (run(AT_ONCE, fault("01", 70, 100), fault("01", 40, 70)), ""),
    "a pause between two cuts": (run(AT_ONCE, fault("01", 40, 60), fault("01", 80, 100)), "overlap"),
    "a minimum of just half": (run(AT_ONCE, CUT, all_nodes=4), ""),
    "a minimum above half": (run(round_of("01") + round_of("234", 2, 50), CUT, min_nodes=3), "size split"),
    "the old round is incomplete": (run(round_of("012")[:2] + round_of("234", 2, 50), CUT, min_nodes=3), ""),
    "a node is in both rounds": (
        run(round_of("012") + round_of("234", 2, 50), fault("012", 0, 100), min_nodes=3),
        "split",
    ),
}


@pytest.mark.parametrize(("seen", "broken"), CASES.values(), ids=CASES)
def test_which_rules_a_run_breaks(seen, broken):
    assert list(violations(seen)) == broken.split()


@pytest.mark.parametrize("name", [rule.__name__ for rule in RULES])
def test_each_rule_has_a_case_of_its_own_and_a_promise(name):
    assert name in [broken for _, broken in CASES.values()]
    assert f"`{name}`" in (Path(__file__).parents[2] / "docs/internals/limits.md").read_text()
