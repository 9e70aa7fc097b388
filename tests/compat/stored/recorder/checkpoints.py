"""Lets a release's examples and callbacks save, and packs what they have written."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

from tests.compat.releases import ROOT, Release
from tests.compat.stored.samples import (
    EXAMPLES,
    FIRST_WITH_EXAMPLES,
    FIRST_WITH_KILLS,
    TRAINERS_PROGRAM,
    TRAININGS,
    UNDISTURBED,
    as_numbers,
    lone_worker,
    run_example,
    run_id_of,
    run_program,
    run_training,
)
from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import TRAINERS
from tests.s3 import OwnBucket, isolated_server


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

            if as_numbers(version) >= FIRST_WITH_KILLS:
                for name in TRAININGS:
                    record_training(forks, release, name, home, logs)
                run_loop(forks, version, str(home / "folder"), logs / "folder")
                record_bucket(forks, version, home / "bucket", logs / "bucket")

            if version == "0.1.15":  # its callbacks saved before an evaluation that was due
                script = Path(__file__).with_name("notices.py")
                run_program(
                    forks,
                    script,
                    [str(home / "notices")],
                    logs / "notices.log",
                    PYTHONPATH=str(ROOT / "tests/training/trainers"),
                )

        folders = sorted(path.name for path in home.iterdir() if path.is_dir())
        exact_times, no_user = "--format=posix", ["--owner=0", "--group=0", "--numeric-owner"]
        return subprocess.check_output(["tar", "-c", exact_times, *no_user, *folders], cwd=home)
    finally:
        shutil.rmtree(home)


def record_training(forks: ForkServer, release: Release, name: str, home: Path, logs: Path) -> None:
    training, work, calm = TRAININGS[name], home / name / "work", logs / name
    work.mkdir(parents=True)
    for kill in training.kills:
        result = run_training(forks, release.sources, training, kill, work, logs / f"{name}-{kill}.log")
        assert result is None, f"{name} has not died at {kill}"

    calm.mkdir()
    result = run_training(forks, release.sources, training, "never", calm, logs / f"{name}.log")
    (home / name / UNDISTURBED).write_text(json.dumps(result))


def run_loop(forks: ForkServer, version: str, place: str, logs: Path) -> None:
    """Run ``loop.py`` on two ranks."""
    logs.mkdir()
    script = Path(__file__).with_name("loop.py")
    shared = os.environ | lone_worker() | {"WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": run_id_of(version)}
    shared |= {"GLOO_SOCKET_IFNAME": "lo", "TMPDIR": str(logs)}

    ranks = [forks.start([place], shared | {"RANK": rank}, logs / f"{rank}.log", script) for rank in "01"]
    assert [rank.wait(300) for rank in ranks] == [0, 0], [log.read_text() for log in logs.glob("*.log")]


def record_bucket(forks: ForkServer, version: str, folder: Path, logs: Path) -> None:
    """Run the loop on a real server, and copy each object to a file of the same name."""
    with isolated_server() as server:
        bucket = OwnBucket(server)
        run_loop(forks, version, bucket.url, logs)
        for name in bucket.list_objects():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(bucket.read(name))
