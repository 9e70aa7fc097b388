"""Draws trainings, interrupts and resumes them, and compares their last and best models with an undisturbed job's.

    python -m tests.jobs.trainers.exact lightning|transformers --seeds 0:20 [--alone | --both] [--set NAME=JSON]

It prints each inexact resume with its configuration, and then the totals. It exits with 1 unless all is exact; with
--both, only the resumes with our callbacks count for that.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import sys
import tempfile
import warnings
from contextlib import redirect_stdout
from dataclasses import asdict
from pathlib import Path
from types import ModuleType

from tests.jobs.launcher import TRAINERS
from tests.jobs.trainers.exact.devices import IS_ON_GPU, choose_device

# Before the import of torch and the trainers, which read these.
os.environ.update(OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1")
choose_device()
sys.path.insert(0, str(TRAINERS))
warnings.simplefilter("ignore")

from tests.jobs.trainers.exact.configurations import Configuration  # noqa: E402
from tests.jobs.trainers.exact.forks import BrokenSeedError, run_in_forks  # noqa: E402
from tests.jobs.trainers.exact.results import Totals, Trial, describe, has_failed  # noqa: E402
from tests.jobs.trainers.exact.starts import Rank  # noqa: E402
from tests.jobs.trainers.speed import silence_trainers, speed_up  # noqa: E402

MEMORY = "/dev/shm"


class Sweep:
    def __init__(self, trainer: ModuleType, arguments: argparse.Namespace) -> None:
        self.trainer = trainer
        self.arguments = arguments
        self.ours = Totals()
        self.alone = Totals()

    @property
    def judged(self) -> Totals:
        return self.alone if self.arguments.alone else self.ours

    def run(self, seed: int, configuration: Configuration) -> None:
        try:
            lines = self._judge(*self._run_trials(seed, configuration))
        except BrokenSeedError as error:
            self.judged.broken += 1
            lines = [f"BROKEN: {error}"]

        if lines:
            print(f"seed {seed}: {configuration}", *lines, sep="\n    ", flush=True)

    def _run_trials(self, seed: int, configuration: Configuration) -> list[Trial]:
        def play(rank: Rank) -> list[Trial]:
            trials = [rank.run_trial(seed, has_callbacks=False, resumes=self.arguments.alone or self.arguments.both)]
            if not self.arguments.alone:
                trials.append(rank.run_trial(seed, has_callbacks=True, resumes=True))
            return trials

        return run_in_forks(self.trainer, configuration, play, verbose=self.arguments.verbose)

    def _judge(self, alone: Trial, ours: Trial | None = None) -> list[str]:
        """Count the trials of a seed, and return the lines to print."""
        if has_failed(alone.undisturbed):
            raise BrokenSeedError(f"undisturbed, the trainer alone {describe(alone.undisturbed)}")

        lines = self.alone.count_resumes(alone)
        if ours:
            lines = self.ours.compare_undisturbed(ours.undisturbed, alone.undisturbed) + self.ours.count_resumes(ours)
        if not lines:
            return []
        return [f"undisturbed, it {describe((ours or alone).undisturbed)}", *lines]


def parse_seeds(text: str) -> list[int]:
    if ":" in text:
        return list(range(*map(int, text.split(":"))))
    return [int(seed) for seed in text.split(",")]


def parse_setting(text: str) -> tuple[str, object]:
    name, value = text.split("=", 1)
    return name, json.loads(value)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trainer", choices=["lightning", "transformers"])
    parser.add_argument("--seeds", type=parse_seeds, default="0:20", help="FIRST:END, or a list with commas")
    sides = parser.add_mutually_exclusive_group()
    sides.add_argument("--alone", action="store_true", help="leave out our callbacks")
    sides.add_argument("--both", action="store_true", help="also count the exact resumes of the trainer alone")
    parser.add_argument(
        "--set", type=parse_setting, nargs="+", action="extend", default=[], metavar="NAME=JSON", help="fix a field"
    )
    parser.add_argument("--verbose", action="store_true", help="show what the jobs print, with their tracebacks")
    parser.add_argument("--totals", type=Path, help="also write the totals into this file, as JSON")
    return parser.parse_args()


def warm_up(trainer: ModuleType, configurations: list[Configuration]) -> None:
    """Train in this process, so that the forks need no further import."""
    os.fsync = lambda _: None  # no power is lost here
    silence_trainers()
    if not IS_ON_GPU:  # a fork cannot use CUDA if its parent has
        with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere):
            trainer.warm_up(configurations)
    speed_up()


def main() -> int:
    arguments = parse_arguments()
    totals_file = arguments.totals and arguments.totals.absolute()
    trainer = importlib.import_module(f"{__package__}.with_{arguments.trainer}")
    configurations = {seed: trainer.Job.draw(seed, **dict(arguments.set)) for seed in arguments.seeds}
    sweep = Sweep(trainer, arguments)

    with tempfile.TemporaryDirectory(dir=MEMORY if os.access(MEMORY, os.W_OK) else None) as folder:
        tempfile.tempdir = folder
        os.chdir(folder)
        warm_up(trainer, list(configurations.values()))
        for seed, configuration in configurations.items():
            sweep.run(seed, configuration)

    print(f"{arguments.trainer} {sys.modules[arguments.trainer].__version__}, {len(configurations)} seeds")
    if not arguments.alone:
        print(f"with our callbacks: {sweep.ours}")
    if arguments.alone or arguments.both:
        print(f"the trainer alone:  {sweep.alone}")
    if totals_file:
        totals_file.write_text(json.dumps({"ours": asdict(sweep.ours), "alone": asdict(sweep.alone)}))
    return 0 if sweep.judged.is_flawless else 1


if __name__ == "__main__":
    sys.exit(main())
