"""Lets a release's examples and callbacks save, and packs what they have written."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from tests.compat.releases import ROOT, Release
from tests.compat.stored.samples import (
    EXAMPLES,
    FIRST_WITH_EXAMPLES,
    TRAINERS_PROGRAM,
    as_numbers,
    run_example,
    run_program,
)
from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import TRAINERS


def record_checkpoints(version: str, release: Release, logs: Path) -> bytes:
    """Return a tar file with a folder for each program."""
    # Lightning and torch store absolute paths, so this one must be the same on every machine.
    home = Path(f"/tmp/job-{version}")
    home.mkdir()
    try:
        with ForkServer(["lightning", "transformers.trainer"], [TRAINERS], python=release.python) as forks:
            (home / "trainers").mkdir()
            run_program(forks, TRAINERS_PROGRAM, ["save", str(home / "trainers")], logs / "trainers.log")

            if as_numbers(version) >= FIRST_WITH_EXAMPLES:
                for example in EXAMPLES:
                    folder = home / Path(example).stem
                    folder.mkdir()
                    run_example(forks, release.sources, example, 10, folder)

            if version == "0.1.15":  # its callbacks saved before an evaluation that was due
                script = Path(__file__).with_name("notices.py")
                run_program(
                    forks,
                    script,
                    [str(home / "notices")],
                    logs / "notices.log",
                    PYTHONPATH=str(ROOT / "tests/launcher/worker"),
                )

        folders = sorted(path.name for path in home.iterdir() if path.is_dir())
        exact_times, no_user = "--format=posix", ["--owner=0", "--group=0", "--numeric-owner"]
        return subprocess.check_output(["tar", "-c", exact_times, *no_user, *folders], cwd=home)
    finally:
        shutil.rmtree(home)
