"""Draws plain training loops, disturbs and resumes them, and compares the bits of all ranks with an undisturbed job's.

    python -m tests.jobs.plain.exact --seeds 0:20 [--set KEY=VALUE ...]

The undisturbed job must also end like the script without our lines. The sweep prints each finding with its
configuration, and then the totals. It exits with 1 unless all seeds are exact.

Begin with `trial`. The training is in `script`, `learner` and `loaders`, and `configurations` lists what is drawn.
"""

from __future__ import annotations

import argparse
import atexit
import gc
import importlib
import json
import os
import sys
import tempfile
import warnings
from dataclasses import asdict
from pathlib import Path

from tests.jobs.launcher import TRAINERS
from tests.jobs.trainers.exact.devices import choose_device

# Before the import of torch, which reads these.
os.environ.update(OMP_NUM_THREADS="1")
choose_device()
sys.path.append(str(TRAINERS))  # for tqdm and torchdata
warnings.simplefilter("ignore")

from tests.jobs.plain.exact.configurations import Configuration  # noqa: E402
from tests.jobs.plain.exact.trial import Trial  # noqa: E402
from tests.jobs.plain.exact.verdicts import Totals  # noqa: E402

MEMORY = "/dev/shm"
LATE_IMPORTS = ("torch._dynamo", "torch.distributed.checkpoint", "rdzv_training.plain.loop")
"""A training imports these only when it runs."""


def parse_seeds(text: str) -> list[int]:
    if ":" in text:
        return list(range(*map(int, text.split(":"))))
    return [int(seed) for seed in text.split(",")]


def parse_setting(text: str) -> tuple[str, object]:
    key, value = text.split("=", 1)
    try:
        return key, json.loads(value)
    except ValueError:
        return key, value


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=parse_seeds, default="0:20", help="FIRST:END, or a list with commas")
    parser.add_argument(
        "--set",
        type=parse_setting,
        nargs="+",
        action="extend",
        default=[],
        metavar="KEY=VALUE",
        help="fix a field; the value is JSON or plain text",
    )
    parser.add_argument("--totals", type=Path, help="also write the totals into this file, as JSON")
    return parser.parse_args()


def warm_up() -> None:
    """Do in this process what each fork would repeat."""
    for name in LATE_IMPORTS:
        importlib.import_module(name)

    os.fsync = lambda _: None  # no power is lost here
    gc.freeze()
    atexit.register(gc.unfreeze)  # otherwise Triton lists all its objects as leaks


def run_seed(seed: int, configuration: Configuration, totals: Totals) -> None:
    with tempfile.TemporaryDirectory() as home:
        trial = Trial(seed, configuration, Path(home), totals)
        findings = list(trial.run())

    totals.seeds += 1
    totals.exact += not findings
    if findings:
        print(f"seed {seed}: {configuration}", "; ".join(trial.story), *findings, sep="\n    ", flush=True)


def main() -> int:
    arguments = parse_arguments()
    totals = Totals()
    warm_up()

    with tempfile.TemporaryDirectory(dir=MEMORY if os.access(MEMORY, os.W_OK) else None) as folder:
        tempfile.tempdir = folder
        for seed in arguments.seeds:
            run_seed(seed, Configuration.draw(seed, **dict(arguments.set)), totals)

    print(totals)
    if arguments.totals:
        arguments.totals.write_text(json.dumps(asdict(totals)))
    return 0 if totals.exact == totals.seeds else 1


if __name__ == "__main__":
    sys.exit(main())
