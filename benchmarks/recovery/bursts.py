"""How often a job of eight nodes restarts when some die within a second. Simulated, so the same on any machine.

    python -m benchmarks.recovery.bursts [--schedules 100] [--json]

It compares the default with fixed waits of 0.25 s for a reconnect and ``regroup_timeout=0.5``. A restart is a round
whose workers have all started. ``counted`` adds up, over the jobs, the most of ``--max-restarts`` that a node has used.
"""

from __future__ import annotations

import argparse
import json
import sys
from random import Random
from unittest.mock import patch

from rdzv_engine.runtime.peers import LONE_RECONNECT_SECONDS, RECONNECT_SECONDS
from tests.simulator.plan import Crash, NodePlan, Plan
from tests.simulator.world import World

NODES, AT = 8, 2.0
WAITS = {"fixed": (RECONNECT_SECONDS, 0.5), "default": (LONE_RECONNECT_SECONDS, None)}


def restarts(deaths: int, waits: str, seed: int) -> tuple[int, int, int]:
    """Play one job. Return how many more rounds formed, how many restarts followed, and how many torch counted."""
    rng, (reconnect, regroup) = Random(seed), WAITS[waits]
    crashes = tuple(Crash(at=AT + rng.random(), node=node) for node in rng.sample(range(NODES), deaths))
    nodes = (NodePlan(),) * NODES
    plan = Plan(seed=seed, nodes=nodes, min_nodes=2, max_nodes=NODES, regroup=regroup, work=6, faults=crashes)
    with patch("tests.simulator.node.RECONNECT_SECONDS", reconnect):
        world = World(plan)
        outcome = world.play()
    assert outcome.ok, outcome.sentence
    started = sum(crew.began is not None for crew in world.job._crews.values())
    left = min(node.agent._restarts_left for node in world.by_id.values())
    return outcome.rounds - 1, started - 1, plan.max_restarts - left


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--schedules", type=int, default=100, help="for each row")
    parser.add_argument("--json", action="store_true")
    given, rows = parser.parse_args(), []
    for deaths in (1, 2, 3, 5):
        print(f"{deaths} of {NODES} die ...", file=sys.stderr)
        for waits in WAITS:
            jobs = zip(*(restarts(deaths, waits, seed) for seed in range(given.schedules)), strict=True)
            sums = dict(zip(("rounds", "restarts", "counted"), map(sum, jobs), strict=True))
            rows.append({"deaths": deaths, "waiting": waits, **sums})
    if given.json:
        print(json.dumps(rows))
        return
    print("  ".join(rows[0]))
    for row in rows:
        print("  ".join(f"{value:>{len(name)}}" for name, value in row.items()))


if __name__ == "__main__":
    main()
