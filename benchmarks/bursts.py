"""How often a job of eight nodes restarts when some die within a second. Simulated, so the same on any machine.

    python -m benchmarks.bursts [--schedules 100] [--json]

It compares the default with ``regroup_timeout=0.5``. A restart is a round whose workers have all started.
"""

from __future__ import annotations

import argparse
import json
import sys
from random import Random

from tests.simulator.plan import Crash, NodePlan, Plan
from tests.simulator.world import World

NODES, AT = 8, 2.0


def restarts(deaths: int, regroup: float | None, seed: int) -> tuple[int, int]:
    """Play one job. Return how many more rounds formed, and how many restarts followed."""
    chance = Random(seed)
    crashes = tuple(Crash(at=AT + chance.random(), node=node) for node in chance.sample(range(NODES), deaths))
    nodes = (NodePlan(),) * NODES
    world = World(Plan(seed=seed, nodes=nodes, min_nodes=2, max_nodes=NODES, regroup=regroup, work=6, faults=crashes))
    outcome = world.play()
    assert outcome.ok, outcome.sentence
    return outcome.rounds - 1, sum(crew.began is not None for crew in world.job._crews.values()) - 1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--schedules", type=int, default=100, help="for each row")
    parser.add_argument("--json", action="store_true")
    given, rows = parser.parse_args(), []
    for deaths in (1, 2, 3, 5):
        print(f"{deaths} of {NODES} die ...", file=sys.stderr)
        for regroup in (0.5, None):
            rounds, starts = zip(*(restarts(deaths, regroup, seed) for seed in range(given.schedules)), strict=True)
            counts = {"rounds": sum(rounds), "restarts": sum(starts), "most_in_a_job": max(starts)}
            rows.append({"deaths": deaths, "regroup": regroup or "default", **counts})
    if given.json:
        print(json.dumps(rows))
        return
    print("  ".join(rows[0]))
    for row in rows:
        print("  ".join(f"{value:>{len(name)}}" for name, value in row.items()))


if __name__ == "__main__":
    main()
