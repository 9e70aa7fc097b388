"""The earlier name of ``python -m tests.simulator``, which only a checkout has."""

import runpy
import sys
from pathlib import Path

if __name__ == "__main__":
    checkout = Path(__file__).parents[3]
    if not (checkout / "tests" / "simulator").is_dir():
        sys.exit("The simulator is not installed with rdzv-core. In a checkout, run: python -m tests.simulator")
    sys.path.insert(0, str(checkout))
    runpy.run_module("tests.simulator", run_name="__main__", alter_sys=True)
