"""Real launchers let their workers save after a notice, whatever becomes of the other workers."""

from __future__ import annotations

import signal

import pytest

from rdzv_core.runs import open_run
from rdzv_engine.runs.present import read_view
from tests.jobs.launcher import CONF, Job, MakeJob, Node
from tests.jobs.queries import with_rank

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(240)]

PROGRAM = """
import os, pathlib, sys, time
from rdzv_core import worker

def wait_for(name):
    while not pathlib.Path(os.environ["RDZV_TEST_PROGRESS"], name).exists():
        time.sleep(0.02)

if os.environ["RDZV_ROUND"] == "1":
    while not worker.notice():
        time.sleep(0.02)
    print("has the notice", flush=True)
    if os.environ["LOCAL_RANK"] == "1":
        wait_for("fail")
        sys.exit(1)
    wait_for("save")
    print("has saved its model", flush=True)
    worker.saved(wait=True)
"""


def test_a_save_outlasts_the_host_that_gave_notice_and_a_sibling_that_fails(make_job: MakeJob, tmp_path):
    """The host that vanishes is rank 0 and the leader. The job has a fixed size and no restarts."""
    job = make_job(
        "2",
        backend="folder",
        endpoint=f"{tmp_path}/rdzv",
        worker="snippet",
        arguments=[PROGRAM],
        workers_per_node=2,
        conf={**CONF, "leave_notice": 600},
    )
    leaving = job.start("a")
    job.wait(lambda: any(tmp_path.glob("rdzv/*/run/run.lease")), "a leader")
    job.local_addr = "127.0.0.2"
    staying = job.start("b")
    job.wait(lambda: "SIGTERM gives the workers" in leaving.log() and leaving.lives() == 2, "the workers")
    leaving.signal(signal.SIGTERM)
    job.wait(lambda: staying.log().count("has the notice") == 2, "the notice")

    leaving.kill()
    (staying.folder / "fail").touch()
    job.wait(lambda: "has died" in staying.log() and "failed during a notice" in staying.log(), "loss and failure")
    job.let_pass(1)
    (staying.folder / "save").touch()

    job.start("replacement")
    job.expect_to_end_well("b", "replacement")
    assert "has saved its model" in staying.log(), job.story()


SAVE_RAISES = """
import atexit, os, signal, time
from rdzv_core import worker

while not worker.notice():
    time.sleep(0.02)
if os.environ["LOCAL_RANK"] == "0":
    atexit.register(signal.pause)  # a real worker needs seconds to exit
    with open("/dev/full", "w") as checkpoint:
        checkpoint.write("the model")
worker.saved(wait=True)
"""


def test_a_save_that_raises_is_named_and_not_claimed(make_job: MakeJob, tmp_path):
    job = make_job("1", backend="folder", endpoint=f"{tmp_path}/rdzv", worker="snippet", arguments=[SAVE_RAISES])
    job.workers_per_node = 2
    job.conf = {**CONF, "leave_notice": 600}
    node = job.start("a")
    job.wait(lambda: "SIGTERM gives the workers" in node.log() and node.lives() == 2, "the workers")
    node.signal(signal.SIGTERM)

    assert job.statuses() == {"a": 143}
    assert node.log().count("rank 0 raised an exception (OSError: [Errno 28] No space left on device)") == 1
    assert "all workers have saved or ended" in node.log()
    assert "have saved their work" not in node.log()


# --- the early SIGTERM ---------------------------------------------------------------------------------------

each_preemption = pytest.mark.parametrize("by_command", [False, True], ids=["leave_notice", "notice_command"])


def start_preemptible(job: Job, *, by_command: bool) -> None:
    job.conf = {**CONF, "hang_timeout": 300, "leave_notice": 0 if by_command else 600}
    for name in "ab":
        variables = {"RDZV_NOTICE_COMMAND": f"test -e {job.folder}/{name}.preempted"} if by_command else {}
        job.start(name, **variables)


def preempt(job: Job, node: Node, *, by_command: bool) -> None:
    if by_command:
        (job.folder / f"{node.name}.preempted").touch()
    else:
        node.signal(signal.SIGTERM)


@each_preemption
def test_a_script_that_saves_at_sigterm_does_not_wait_for_the_end_of_the_notice(make_job, tmp_path, by_command):
    job = make_job("2", backend="folder", endpoint=f"{tmp_path}/rdzv", worker="saves_at_sigterm")
    job.arguments = [str(tmp_path), "2"]
    start_preemptible(job, by_command=by_command)
    job.wait(lambda: len(list(tmp_path.glob("trains-*"))) == 2, "the training")

    preempt(job, job.nodes["b"], by_command=by_command)
    job.start("replacement")

    job.expect_to_end_well("a", "replacement")
    assert [shard.read_text() for shard in tmp_path.glob("shard-*")] == ["signals: 1"] * 2
    assert "all workers have saved or ended" in job.nodes["a"].log()


ONLY_RANK_0_ASKS = """
import os, pathlib, signal, sys, time
from rdzv_core import worker

signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
must_save = pathlib.Path(os.environ["RDZV_TEST_PROGRESS"]).with_name("must-save")  # stands for a broadcast
while not must_save.exists():
    if os.environ["RANK"] == "0" and worker.notice():
        must_save.touch()
    time.sleep(0.02)
time.sleep(3)  # the save
print("has saved its shard", flush=True)
worker.saved(wait=True)
"""


@each_preemption
def test_no_rank_gets_an_early_sigterm_if_a_rank_of_another_node_asks(make_job, tmp_path, by_command):
    job = make_job("2", backend="folder", endpoint=f"{tmp_path}/rdzv", worker="snippet", arguments=[ONLY_RANK_0_ASKS])
    start_preemptible(job, by_command=by_command)
    job.wait(lambda: all(node.lives() for node in job.nodes.values()), "the workers")
    with open_run(job.endpoint, job.run_id, job.backend) as run:
        job.wait(lambda: any(record.report.asks for record in read_view(run.backend).records), "the report of rank 0")

    leaving = with_rank(job, 1)
    preempt(job, leaving, by_command=by_command)

    job.statuses(leaving.name)
    assert all("has saved its shard" in node.log() for node in job.nodes.values()), job.story()
