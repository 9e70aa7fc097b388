"""The listings that start a job: the wrapper for a resume flag, and the commands for a batch script of one's own."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.guides.reader import blocks
from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import WORKERS, Job, Node, python_path
from tests.jobs.queries import rounds, with_rank

pytestmark = [pytest.mark.slow, pytest.mark.needs_torch, pytest.mark.timeout(600)]

SRUN = 'srun() { shift; exec "$@"; }\n'
"""Stands for the task that ``srun`` starts on one node. ``tests/docs/examples`` has a real Slurm."""


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Job]:
    """A job whose working directory has ``needs_a_flag.py`` as ``train.py``. Each listing names its own backend."""
    monkeypatch.chdir(tmp_path)
    shutil.copy(WORKERS / "needs_a_flag.py", "train.py")
    variables = {
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
        "PYTHONPATH": python_path(WORKERS),
        "PET_LOCAL_ADDR": "127.0.0.1",
        "RDZV_EXIT_TIMEOUT": "0",  # a survivor's worker would otherwise get 20 s to end by itself
    }
    with (
        ForkServer() as forks,  # its launchers have the working directory in which it has started
        Job(folder=tmp_path, backend="", endpoint="", nnodes="2", fork_server=forks, patience=300) as job,
    ):
        job.environment = variables
        yield job


def undisturbed_checkpoint(job: Job) -> list:
    """Train with one worker, and without a launcher."""
    folder = job.folder / "undisturbed"
    folder.mkdir()
    alone = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "TORCHELASTIC_RESTART_COUNT": "0"}
    alone |= {"MASTER_ADDR": "", "MASTER_PORT": "", "RDZV_TEST_NODE": "", "RDZV_TEST_PROGRESS": str(folder)}
    subprocess.run([sys.executable, WORKERS / "needs_a_flag.py"], cwd=folder, env=os.environ | alone, check=True)
    return json.loads((folder / "last.pt").read_text())


def steps_of(node: Node, event: str) -> list[int]:
    return [line["step"] for line in node.progress(event)]


def wait_for_step(job: Job, step: int, *nodes: Node) -> None:
    job.wait(lambda: all(step in steps_of(node, "step") for node in nodes), f"step {step}")


def test_the_wrapper_resumes_all_ranks_after_a_killed_node_a_crash_and_a_save_at_sigterm(job):
    wrapper, listing = blocks("docs/resumable.md", "A script that resumes only with a flag")
    Path(wrapper.title).write_text(wrapper.text)
    command = shlex.split(listing.text.replace("\\\n", ""))
    for name in ("hold-25", "crash-31", "hold-45"):
        Path(name).touch()

    first_nodes = [job.run(name, command) for name in "ab"]
    wait_for_step(job, 25, *first_nodes)
    killed, survivor = with_rank(job, 0), with_rank(job, 1)
    killed.kill()  # only rank 0 saves, so the steps after 20 are lost
    job.wait(lambda: not survivor.worker_pids(), "the end of the survivor's worker")
    Path("hold-25").unlink()

    replacement = job.run("replacement", command)
    wait_for_step(job, 45, survivor, replacement)
    own_lines = ["".join(re.findall(r"\[rdzv\].*", node.log())) for node in (survivor, replacement)]
    assert all("(RuntimeError " in lines for lines in own_lines)
    assert any("It says: RuntimeError: a crash in step 31" in lines for lines in own_lines)

    preempted, stays = sorted((survivor, replacement), key=lambda node: rounds(node)[-1])
    preempted.signal(signal.SIGTERM)
    last = job.run("last", command)
    job.expect_to_end_well(stays.name, last.name)

    assert steps_of(survivor, "loaded")[:3] == [0, 20, 30]
    assert steps_of(replacement, "loaded")[:2] == [20, 30]
    assert steps_of(stays, "loaded")[-1] == steps_of(last, "loaded")[-1] == 45
    assert json.loads(Path("output/last.pt").read_text()) == undisturbed_checkpoint(job)


def start_batch_script(job: Job, heading: str) -> list[Node]:
    """Run the listing of a section of the page on Slurm as each of two nodes would."""
    (listing,) = blocks("docs/slurm.md", heading)
    command = ["bash", "-c", SRUN + listing.text]
    slurm = {"SLURM_JOB_ID": "1", "SLURM_JOB_NUM_NODES": "2"}
    return [job.run(f"node-{number}", command, SLURM_NODEID=str(number), **slurm) for number in range(2)]


def test_the_command_for_sigusr1_lets_the_script_save_its_current_step(job):
    Path("hold-25").touch()
    nodes = start_batch_script(job, "Save before Slurm stops the job")
    wait_for_step(job, 25, *nodes)

    for node in nodes:
        node.signal(signal.SIGUSR1)

    assert set(job.statuses().values()) == {1}
    step, _ = json.loads(Path("last.pt").read_text())
    assert step == 25


@pytest.mark.before_release
def test_the_own_batch_script_restarts_all_workers_after_a_crash(job):
    Path("crash-31").touch()

    nodes = start_batch_script(job, "Write your own batch script")

    job.expect_to_end_well()
    assert [node.lives() for node in nodes] == [2, 2]
    assert json.loads(Path("last.pt").read_text()) == undisturbed_checkpoint(job)
