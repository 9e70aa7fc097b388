"""The manual's listings on preemptions, pauses and damaged models run as they are printed, and cost no training.

Each job trains one number, which depends on every step and on their order.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.guides.reader import blocks
from tests.jobs.launcher import CONF, WORKERS, Job, MakeJob, Node
from tests.jobs.queries import others, with_rank
from tests.tiers import before_release

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(400)]

PREEMPTION = "docs/preemption.md"
COMMAND = "docs/command.md"
OWN_HANDLER = "A script that handles SIGTERM itself"

STEPS = 400

TRAINING = f"""
import json, os, sys, time
from pathlib import Path
import torch
import torch.distributed as dist
from progress import Progress

STEPS, device = {STEPS}, "cpu"
progress = Progress()
is_first_round = os.environ["RDZV_ROUND"] == "1"
dist.init_process_group("gloo")
rank, weight = dist.get_rank(), 0.0

def update(step):
    global weight
    gradient = torch.tensor(float(step))
    dist.all_reduce(gradient)
    weight = 0.999 * weight + gradient.item()
"""

WITH_OWN_CHECKPOINTS = """
shard = Path(f"shard-{rank}")
saved_step, weight = json.loads(shard.read_text()) if shard.exists() else (0, 0.0)
progress.say("resumed", step=saved_step)

def train(step):
    update(step)
    progress.say("step", step=step, rank=rank)
    if is_first_round:
        time.sleep(0.25)  # the round outlasts the test's patience, so only the fault can end it

def save_checkpoint(step):
    time.sleep(float(os.getenv("SAVE_SECONDS", 0)) * rank)
    shard.write_text(json.dumps([step, weight]))
"""

DAMAGED_IN_STEP_250 = """
import itertools, math
from rdzv_core.worker.checkpoints import Checkpoints

checkpoints = Checkpoints("checkpoints", lambda folder: (folder / str(rank)).write_text(str(weight)), every=None)
if checkpoints.latest:
    weight = float((checkpoints.latest / str(rank)).read_text())
progress.say("resumed", step=checkpoints.step)
has_resumed = checkpoints.step > 0

for step in itertools.count(checkpoints.step + 1):
    update(step)
    if step == 250 and not has_resumed:
        weight = math.nan
    if step == STEPS and not math.isnan(weight):
        break
    if str(step) in os.environ["SAVED_STEPS"].split():
        checkpoints.save(step)
    checkpoints.after_step(step)
    if step == 310 and math.isnan(weight):
        progress.say("damaged")
    if step > 310 and math.isnan(weight):
        time.sleep(0.05)
"""

END = """
progress.say("finished", weight=weight)
dist.barrier()
dist.destroy_process_group()
"""


def undisturbed_weight(world: int) -> float:
    weight = 0.0
    for step in range(1, STEPS + 1):
        weight = 0.999 * weight + world * step
    return weight


def listings(page: str, heading: str) -> list[str]:
    return [block.text for block in blocks(page, heading)]


def lines_of(job: Job, event: str) -> list[dict]:
    return sorted((line for node in job.nodes.values() for line in node.progress(event)), key=lambda line: line["at"])


@pytest.fixture
def job(make_job: MakeJob, tmp_path: Path) -> Job:
    job = make_job("2", backend="folder", endpoint=str(tmp_path / "rdzv"), run_id="my-job")
    job.conf = {**CONF, "keep_alive_interval": 5}
    job.patience = 90
    job.environment = {"GLOO_SOCKET_IFNAME": "lo", "CUDA_VISIBLE_DEVICES": ""}
    return job


def start(job: Job, name: str, program: str, *flags: str, **environment: str) -> Node:
    """Start a node with an address of its own. A forked worker would be cheaper, but inherits a SIGTERM handler."""
    script = job.folder / "train.py"
    prelude = f"import os, sys\nos.chdir({str(job.folder)!r})\nsys.path.append({str(WORKERS)!r})\n"
    if not script.exists():  # another node may be reading it
        script.write_text(prelude + TRAINING + program + END)

    store = [f"--rdzv-backend={job.backend}", f"--rdzv-endpoint={job.endpoint}", f"--rdzv-id={job.run_id}"]
    own = [f"--nnodes={job.nnodes}", f"--local-addr=127.0.0.{len(job.nodes) + 1}"]
    options = {f"RDZV_{option.upper()}": str(value) for option, value in job.conf.items()}
    return job.run(name, ["torchrun", *store, *own, *flags, str(script)], **options, **environment)


def start_training(job: Job, loop: str, *flags: str, **environment: str) -> Node:
    """Start two members and a spare. Return the member with rank 1, once it trains."""
    members = [start(job, name, WITH_OWN_CHECKPOINTS + loop, *flags, **environment) for name in "ab"]
    job.wait(lambda: all(len(node.progress("step")) > 1 for node in members), "two steps")
    last_member = with_rank(job, 1)

    start(job, "spare", WITH_OWN_CHECKPOINTS + loop, *flags)
    return last_member


def expect_each_step_once(job: Job, preempted: Node) -> None:
    job.expect_to_end_well(*others(job, preempted))

    assert len(lines_of(job, "resumed")) == 4, job.story()
    for rank in (0, 1):
        assert [line["step"] for line in lines_of(job, "step") if line["rank"] == rank] == [*range(1, STEPS + 1)]
    assert [line["weight"] for line in lines_of(job, "finished")] == [undisturbed_weight(2)] * 2


def loop_with_notices() -> str:
    (loop,) = listings(PREEMPTION, "A node is preempted")
    return loop


def loop_with_handler() -> str:
    return listings(PREEMPTION, OWN_HANDLER)[0]


def loop_with_both() -> str:
    loop, line = listings(PREEMPTION, OWN_HANDLER)
    loop, replaced = re.subn(r"must_stop = .*\n", line, loop)
    assert replaced == 1
    return f"from rdzv_core import worker\n{loop}"


@pytest.mark.parametrize("signals_the_worker", [False, before_release(True)], ids=["launcher", "all-processes"])
@pytest.mark.parametrize(
    ("make_loop", "leave_notice"),
    [
        (loop_with_notices, 300),
        before_release(loop_with_handler, 0),
        before_release(loop_with_handler, 300),
        before_release(loop_with_both, 300),
    ],
    ids=["notice", "handler", "handler with leave_notice", "both"],
)
def test_a_preemption_repeats_no_step(job, make_loop, leave_notice, signals_the_worker):
    job.conf["leave_notice"] = leave_notice
    preempted = start_training(job, make_loop())

    workers = preempted.worker_pids() if signals_the_worker else []
    preempted.signal(signal.SIGTERM)
    for pid in workers:
        os.kill(pid, signal.SIGTERM)

    expect_each_step_once(job, preempted)


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("make_loop", "leave_notice"), [(loop_with_notices, "300s"), (loop_with_handler, "1s")], ids=["notice", "handler"]
)
def test_the_end_of_a_spot_instance_repeats_no_step(job, make_loop, leave_notice):
    (export,) = listings(PREEMPTION, "Spot instances")
    assert "/run/preempted" in export
    variable, _, command = shlex.split(export)[1].partition("=")
    job.environment[variable] = command.replace("/run/preempted", '"$RDZV_TEST_PROGRESS/preempted"')
    job.conf["leave_notice"] = leave_notice
    preempted = start_training(job, make_loop())

    (preempted.folder / "preempted").touch()

    expect_each_step_once(job, preempted)
    assert job.statuses(preempted.name) == {preempted.name: 69}


@pytest.mark.before_release
def test_a_longer_shutdown_timeout_lets_a_save_take_more_than_30_s(job):
    (flags,) = listings(PREEMPTION, "Allow more time after SIGTERM")
    job.patience = 95
    preempted = start_training(job, loop_with_handler(), *flags.split(), SAVE_SECONDS="35")

    preempted.signal(signal.SIGTERM)

    expect_each_step_once(job, preempted)


SLOW_BUT_HEALTHY = """
first_step, steps = (996 if is_first_round else 1001), 1004
todo = iter(range(first_step, steps))

def train_one_step():
    step = next(todo)
    if step == 996:
        time.sleep(7)
    if step == 1001 and is_first_round:
        time.sleep(3600)  # a hang right after the save
    progress.say("step", step=step)

def save_checkpoint(step):
    time.sleep(7)
    progress.say("saved", step=step)
"""


@pytest.mark.before_release
def test_announced_pauses_spare_slow_work_and_hide_no_hang(job):
    """The first step, the save and the work after the loop each take longer than the timeout."""
    (loop,) = listings("docs/hangs.md", "A timeout for each step")
    job.nnodes, job.patience = "1", 120
    job.conf["stall_timeout"] = 4

    node = start(job, "a", SLOW_BUT_HEALTHY + loop + "time.sleep(7)\n")

    job.expect_to_end_well()
    assert [line["step"] for line in node.progress("step")] == [*range(996, 1004)]
    assert [line["step"] for line in node.progress("saved")] == [1000]
    assert node.lives() == 2


def type_command(job: Job, line: str) -> None:
    """Type a line of a ``console`` block, and confirm it."""
    command = line.removeprefix("$ ").strip()
    if command.startswith("rdzv "):
        command = f"{shlex.quote(str(Path(sys.executable).parent))}/{command} --yes"
    subprocess.run(
        ["bash", "-ec", command], cwd=job.folder, env={**os.environ, "RDZV_ENDPOINT": job.endpoint}, check=True
    )


def start_and_damage(job: Job, saved_steps: str) -> None:
    job.conf |= {"leave_notice": 300, "exit_timeout": 0.5}
    job.environment["SAVED_STEPS"] = saved_steps
    for name in "ab":
        start(job, name, DAMAGED_IN_STEP_250)
    job.wait(lambda: len(lines_of(job, "damaged")) == 2, "the damage")


def expect_the_undisturbed_model_from_step_200(job: Job, *names: str) -> None:
    job.wait(lambda: len(lines_of(job, "resumed")) == 4, "the resume")
    assert [line["step"] for line in lines_of(job, "resumed")] == [0, 0, 200, 200]

    job.expect_to_end_well(*names)
    assert [line["weight"] for line in lines_of(job, "finished")] == [undisturbed_weight(2)] * 2


def test_a_restart_after_a_nan_saves_no_damaged_model(job):
    (commands,) = listings(COMMAND, "Restart the workers")
    start_and_damage(job, "200")

    type_command(job, commands.splitlines()[0])

    expect_the_undisturbed_model_from_step_200(job)


@pytest.mark.before_release
def test_a_drain_without_a_notice_saves_no_damaged_model(job):
    command = listings(COMMAND, "Take a host out")[-1]
    start_and_damage(job, "200")
    start(job, "spare", DAMAGED_IN_STEP_250)

    type_command(job, command.replace("gpu-07", "127.0.0.2"))

    expect_the_undisturbed_model_from_step_200(job, "a", "spare")
    assert job.statuses("b") == {"b": 69}


@pytest.mark.before_release
def test_going_back_after_a_nan_skips_the_damaged_checkpoint(job):
    close, rename = listings(COMMAND, "Go back after a NaN")
    start_and_damage(job, "200 300")

    type_command(job, close)
    assert job.statuses() == {"a": 71, "b": 71}
    type_command(job, rename)
    job.run_id = "my-next-job"
    for name in "cd":
        start(job, name, DAMAGED_IN_STEP_250)

    expect_the_undisturbed_model_from_step_200(job, "c", "d")
