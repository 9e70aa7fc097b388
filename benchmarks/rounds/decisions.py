"""What one decision costs the leader, if all members send a report. There is a row for each kind of report.

    python -m benchmarks.rounds.decisions [--nodes 2500 10000] [--json]

The figure is the CPU time for the decision and its events, as the shortest of three runs. No store is involved. The
exit status is 1 if a decision takes more than a second.
"""

from __future__ import annotations

import argparse
import json
import sys
import time

from rdzv_engine.machine.state.view import View
from tests.engine.machine.crowds import SITUATIONS, Crowd, lead

MOST_SECONDS = 1.0


def measure(view: View) -> float:
    """Return the CPU seconds of one decision."""
    began = time.process_time()
    lead(view)
    return time.process_time() - began


def main() -> int:
    """Measure, print a table or JSON, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="+", default=[2500, 10_000], help="at least 4")
    parser.add_argument("--json", action="store_true", help="print one JSON value instead of a table")
    given = parser.parse_args()

    rows: dict[str, dict[int, float]] = {name: {} for name in SITUATIONS}
    for name, situation in SITUATIONS.items():
        for size in given.nodes:
            view = situation(Crowd(size))
            rows[name][size] = min(measure(view) for _ in range(3))

    if given.json:
        print(json.dumps(rows))
    else:
        print(f"{'milliseconds with so many nodes':32}" + "".join(f"{size:10,}" for size in given.nodes))
        for name, row in rows.items():
            print(f"{name:32}" + "".join(f"{1000 * seconds:10.0f}" for seconds in row.values()))
    slowest = max(seconds for row in rows.values() for seconds in row.values())
    return 0 if slowest <= MOST_SECONDS else 1


if __name__ == "__main__":
    sys.exit(main())
