"""What the default hooks cost a worker: an empty script from its start to its exit, with and without them, in turn.

    python -m benchmarks.overhead.worker_start [--runs 200] [--json]

Each Python gets the variables that the launcher sets for its workers.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import time

from rdzv_launcher.launch.environment import site_variables


def measure(*, has_hooks: bool) -> float:
    """Return the milliseconds of one worker. It fails unless it has the hooks just when it should."""
    variables = os.environ | site_variables(is_watched=False, has_hooks=has_hooks)
    variables.pop("PYTHONDONTWRITEBYTECODE", None)  # pip compiles what it installs
    program = f"import sys; assert (sys.excepthook.__module__ != 'sys') is {has_hooks}"

    began = time.perf_counter()
    subprocess.run([sys.executable, "-u", "-c", program], env=variables, check=True)
    return 1000 * (time.perf_counter() - began)


def main() -> None:
    """Measure, and print a table or JSON."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--runs", type=int, default=200)
    parser.add_argument("--json", action="store_true", help="print one JSON value instead of a table")
    arguments = parser.parse_args()

    pairs = [(measure(has_hooks=False), measure(has_hooks=True)) for _ in range(arguments.runs)]
    plain, hooked = map(statistics.median, zip(*pairs, strict=True))

    results = {"record_exceptions=false, ms": plain, "default, ms": hooked, "ratio": hooked / plain}
    if arguments.json:
        print(json.dumps(results))
        return
    for name, value in results.items():
        print(f"{name:28} {value:6.2f}")


if __name__ == "__main__":
    main()
