"""The scripts of examples/slurm save when Slurm stops them, and go on after it has suspended them.

With ``proctrack/cgroup``, only the process that srun has started gets SIGTERM. With ``proctrack/linuxproc``, all do.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

import pytest

from tests.docs.examples.scene import PROGRAM
from tests.docs.examples.slurm_cluster import EXAMPLES, HAS_FREEZER, MARKS, WORKERS, each_script, slurm_cluster, until
from tests.docs.guides.reader import blocks

mark = pytest.mark
pytestmark = MARKS

SUSPENSION_SECONDS = 40
"""Longer than it takes to find that a node is lost."""

SAVES_AT_SIGTERM = """
import os, signal, time

signals = []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
print(f"trains as {os.environ['RANK']} of {os.environ['WORLD_SIZE']}", file=open("said", "a"), flush=True)
while not signals:
    time.sleep(0.1)

time.sleep(7)  # longer than what leave_notice=25s would leave of KillWait
print("saved", file=open("said", "a"), flush=True)
"""


@pytest.fixture(params=["cgroup", "linuxproc"])
def cluster(request, tmp_path_factory):
    if request.param == "cgroup" and not HAS_FREEZER:
        pytest.skip("proctrack/cgroup needs a writable freezer of cgroup v1")
    with slurm_cluster(tmp_path_factory.mktemp("slurm"), tracking=request.param) as cluster:
        yield cluster


def start_without_leave_notice(cluster, script, *options):
    """Follow the manual's advice for a training that saves only at SIGTERM."""
    text = (EXAMPLES / f"slurm/{script}.sbatch").read_text()
    before, after = text.replace(",leave_notice=2m", ",leave_notice=25s").split(",leave_notice=25s")
    (cluster.folder / "own.sbatch").write_text(before + after)
    (cluster.folder / "train.py").write_text(SAVES_AT_SIGTERM)

    cluster.environment["RDZV_LAST_CALL_TIMEOUT"] = "200"  # a late node would cause a save
    cluster.run("sbatch", "--output=job.log", *options, "own.sbatch", "train.py")
    cluster.trains_on(WORKERS[script])


@each_script
@mark.timeout(1200)
def test_the_ddp_recipe_logs_its_saves_at_a_preemption_and_at_scancel_and_repeats_no_step(cluster, script):
    def steps():
        return [int(line) for line in (cluster.folder / "steps").read_text().split()]

    def await_steps():
        done = len(steps())
        until("it trains", lambda: len(steps()) > done + 3)

    program = (Path(__file__).with_name("slow_recipe.py"),)
    (cluster.folder / "steps").touch()
    cluster.environment["RDZV_LAST_CALL_TIMEOUT"] = "200"
    cluster.submit(script, program=program)
    await_steps()

    cluster.preempt()
    assert f"Saved step {steps()[-1]} to " in cluster.log()
    assert {*cluster.jobs("JobState", "Restarts")} == {"PENDING 1"}

    cluster.run("scancel", "--partition=urgent")
    await_steps()
    cluster.run("scancel", 1)
    cluster.await_end()
    assert f"Saved step {steps()[-1]} to " in cluster.log()
    assert {*cluster.jobs("JobState")} == {"CANCELLED"}

    cluster.submit(script, program=program)
    await_steps()
    taken = steps()
    assert taken == list(range(1, len(taken) + 1))


@each_script
def test_a_job_that_is_preempted_with_a_grace_time_saves_and_returns_to_the_queue(cluster, script):
    cluster.start(script, "--partition=grace")
    cluster.preempt()
    assert cluster.scene.count("saved") == WORKERS[script]
    assert {*cluster.jobs("JobState", "Restarts")} == {"PENDING 1"}


@mark.parametrize(("script", "partition"), [*((script, "grace") for script in WORKERS), ("array", "all")])
def test_without_leave_notice_a_preempted_job_saves_at_sigterm_and_returns_to_the_queue(cluster, script, partition):
    start_without_leave_notice(cluster, script, f"--partition={partition}")
    cluster.preempt()
    assert cluster.scene.count("saved") == WORKERS[script]
    assert {*cluster.jobs("JobState", "Restarts")} == {"PENDING 1"}
    assert not list(cluster.folder.glob("*.ended"))


@mark.parametrize(
    ("script", "command"),
    [
        ("requeue", "scancel --batch --signal=USR1 1"),
        ("elastic", "scontrol update NodeName=n[1-3] State=DRAIN Reason=test"),
    ],
    ids=["requeue", "elastic"],
)
def test_without_leave_notice_a_notice_command_leads_to_a_save_at_sigterm(cluster, script, command):
    start_without_leave_notice(cluster, script)
    cluster.run(*command.split())
    until("it is requeued", lambda: cluster.jobs("Restarts") == ["1"])
    assert cluster.scene.count("saved") == WORKERS[script]


@mark.parametrize("signalled", ["the job", "the job, with a grace time", "one launcher"])
def test_a_script_with_a_handler_that_also_asks_for_notices_completes_its_save(cluster, signalled):
    program = (Path(__file__).parents[2] / "jobs/workers/saves_at_sigterm.py", cluster.folder, 10, "asks")
    cluster.submit("spares", f"--partition={'grace' if 'grace' in signalled else 'all'}", program=program)
    until("two workers train", lambda: len(list(cluster.folder.glob("trains-*"))) == 2)

    if signalled == "one launcher":
        _, worker = cluster.workers().popitem()
        worker.parent().terminate()
        assert cluster.await_end() == {"COMPLETED 0:0"}
    else:
        cluster.preempt()

    assert len(list(cluster.folder.glob("shard-*"))) == 2
    assert "all workers have saved or ended" in cluster.log()


def test_the_manuals_lines_let_workers_below_a_python_parent_save(cluster):
    section = blocks("docs/override.md", "Preemption when torchrun is a child process")
    (lines,) = [block.text for block in section if "srun" in block.text]
    parent = f"{sys.executable} -c 'import subprocess, sys; subprocess.run(sys.argv[1:], check=True)'"
    torchrun = f"torchrun --rdzv-backend=folder --rdzv-endpoint={cluster.folder}/rdzv {PROGRAM}"
    script = lines.replace("llamafactory-cli train job.yaml", f"{parent} {torchrun}")
    (cluster.folder / "own.sbatch").write_text(f"#!/bin/bash\nexport RDZV_LEAVE_NOTICE=25s\n{script}")
    cluster.run("sbatch", "--output=job.log", "own.sbatch")
    cluster.trains_on(1)

    cluster.run("scancel", 1)

    cluster.await_end()
    assert cluster.scene.count("saved") == 1


def test_sigterm_before_the_time_limit_is_a_notice(cluster):
    cluster.start("fixed", "--time=3", "--signal=TERM@120")
    cluster.ends_with(143)
    assert cluster.scene.count("saved") == 2


@each_script
def test_a_suspended_job_pauses_and_then_finishes_without_a_restart(cluster, script):
    cluster.environment["RDZV_LAST_CALL_TIMEOUT"] = "200"  # a late node would cause a restart
    cluster.start(script)

    cluster.run("scontrol", "suspend", 1)
    time.sleep(SUSPENSION_SECONDS / 2)
    cluster.scene.end("finish")
    time.sleep(SUSPENSION_SECONDS / 2)
    assert cluster.scene.count("model written") == 0

    cluster.run("scontrol", "resume", 1)
    cluster.ends_with(0)
    assert "Round 2" not in cluster.log()


def test_an_array_goes_on_without_a_suspended_task_and_admits_it_again(cluster):
    cluster.environment["RDZV_LAST_CALL_TIMEOUT"] = "200"
    cluster.start("array")

    cluster.run("scontrol", "suspend", "1_1")
    cluster.trains_on(2)

    cluster.run("scontrol", "resume", "1_1")
    cluster.trains_on(3)
    cluster.finishes()
