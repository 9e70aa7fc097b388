"""Restarts a trainer from each state that a kill can leave: once with its own resume, and once with ours.

    python -m tests.jobs.trainers.sweep lightning|transformers EMPTY_FOLDER SETUP... [--release COMMIT]

It writes a line for each restart into ``restarts.jsonl`` in that folder. ``verdicts.py`` judges them.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import shutil
import subprocess
import sys
import warnings
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path
from types import ModuleType, SimpleNamespace

from scripts.project_files import ask_git
from tests.jobs.trainers.speed import silence_trainers, speed_up
from tests.jobs.trainers.sweep.kills import Kills, signature
from tests.jobs.trainers.sweep.setups import SETUPS, Setup
from tests.jobs.trainers.sweep.starts import Starter, age_folders
from tests.jobs.trainers.sweep.verdicts import STEPS_OF_A_RESTART, Restart, is_refusal

PACKAGE = "rdzv_launcher.worker"
RELEASE_0_1_23 = "23a15a2e"
END = "the end"


class Sweep:
    def __init__(self, trainer: ModuleType, folder: Path, release: str | None) -> None:
        self.trainer = trainer
        self.folder = folder
        self.work = folder / "work"
        self.states = folder / "states"
        self.starter = Starter(trainer, Kills(self.work, self.states), folder / "journal")

        if release:
            self.ours = self.load_release(release)
        else:
            self.ours = importlib.import_module(f"rdzv_core.worker.{trainer.CALLBACK_MODULE}")

    def load_release(self, commit: str) -> SimpleNamespace:
        """Return the two names that a script imports, as that commit has them. It knows the layout up to 0.1.24."""
        package = self.folder / f"release_{commit}"
        if not package.exists():
            source = f"{commit}:plugins/builtin/{PACKAGE.replace('.', '/')}"
            for name in ask_git("ls-tree", "-r", "--name-only", source).split():
                (package / name).parent.mkdir(parents=True, exist_ok=True)
                (package / name).write_text(ask_git("show", f"{source}/{name}").replace(PACKAGE, package.name))
            sys.path.append(str(self.folder))
            importlib.invalidate_caches()

        callback = importlib.import_module(f"{package.name}.trainer_checkpoints.{self.trainer.CALLBACK_MODULE}")
        finder = importlib.import_module(f"{package.name}.trainer_checkpoints.{self.trainer.FINDER_MODULE}")
        return SimpleNamespace(AtomicCheckpoints=callback.AtomicCheckpoints, latest_checkpoint=finder.latest_checkpoint)

    def first_run(self, setup: Setup) -> list[Path]:
        """Return the different states that a kill or the end leaves, in their order."""
        for folder in (self.work, self.states):
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()

        if setup.steps_without_us:
            self.starter.start(setup, None, steps=setup.steps_without_us)

        ours = {"ours": self.ours, "nothing": None}.get(setup.first_run_with)
        if setup.first_run_with == "0.1.23":
            ours = self.load_release(RELEASE_0_1_23)
        outcome = self.starter.start(setup, ours, steps=None)
        planned_error = "RuntimeError: planned" if setup.raises_after else None
        assert outcome.error == planned_error or is_refusal(outcome.error), outcome

        if setup.change:
            self.let_files_be_older()
            subprocess.run(setup.change, shell=True, cwd=self.work, check=True)
        shutil.copytree(self.work, self.states / END, symlinks=True)

        # Of equal states, keep the last. It has the highest demands.
        states = {signature(state): state for state in sorted(self.states.iterdir()) if state.is_dir()}
        return sorted(states.values())

    def let_files_be_older(self) -> None:
        """A user's command comes later than the last save, even by a coarse clock."""
        for path in self.work.rglob("*"):
            time = path.lstat().st_mtime_ns - 60 * 10**9
            os.utime(path, ns=(time, time), follow_symlinks=False)

    def restore(self, state: Path) -> None:
        shutil.rmtree(self.work)
        shutil.copytree(state, self.work, symlinks=True)
        age_folders(self.work)

    def restarts(self, name: str, setup: Setup) -> Iterator[Restart]:
        states = self.first_run(setup)
        setup = replace(setup, folder=setup.moved_to or setup.folder)
        alone = {}
        saved_so_far = set()

        for state in states:
            self.restore(state)
            before = set(self.trainer.complete_steps(setup, self.work))
            saved_so_far |= before

            # Our own files mean nothing to the trainer.
            key = signature(state, with_our_files=False)
            if key not in alone:
                alone[key] = self.starter.start(setup, None, steps=1).began
                self.restore(state)
            outcome = self.starter.start(setup, self.ours, steps=STEPS_OF_A_RESTART)

            if state.name == END:
                last_finished_save = max(before, default=0)
            else:
                killed_step = int(state.name.split()[1])
                last_finished_save = max((step for step in saved_so_far if step < killed_step), default=0)

            yield Restart(
                setup=name,
                kill=state.name,
                before=sorted(before),
                last_finished_save=last_finished_save,
                rollback_to=setup.rollback_to,
                began_alone=alone[key],
                **outcome._asdict(),
                after=sorted(set(self.trainer.complete_steps(setup, self.work))),
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trainer", choices=SETUPS)
    parser.add_argument("folder", type=lambda text: Path(text).resolve())
    parser.add_argument("setups", nargs="+")
    parser.add_argument("--release", help="test the code of this commit instead of the installed code")
    arguments = parser.parse_args()

    os.environ.update(HOME=str(arguments.folder / "work/home"), GLOO_SOCKET_IFNAME="lo")
    warnings.simplefilter("ignore")
    trainer = importlib.import_module(f"{__package__}.with_{arguments.trainer}")
    silence_trainers()

    sweep = Sweep(trainer, arguments.folder, arguments.release)
    sweep.first_run(Setup(killed_steps=()))  # so the forks need no further import
    speed_up()

    with (arguments.folder / "restarts.jsonl").open("w") as file:
        for name in arguments.setups:
            for restart in sweep.restarts(name, SETUPS[arguments.trainer][name]):
                print(json.dumps(asdict(restart)), file=file, flush=True)


main()
