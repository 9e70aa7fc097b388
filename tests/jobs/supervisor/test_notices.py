"""Real launchers let their workers save after a notice, whatever becomes of the other workers."""

from __future__ import annotations

import signal

import pytest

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
    assert node.log().count("rank 0 raised an exception (OSError: No space left on device") == 1
    assert "all workers have saved or ended" in node.log()
    assert "have saved their work" not in node.log()


# --- scripts that handle SIGTERM -----------------------------------------------------------------------------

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


@pytest.mark.before_release
@each_preemption
def test_a_script_whose_flag_a_notice_sets_too_saves_before_any_sigterm(make_job, tmp_path, by_command):
    job = make_job("2", backend="folder", endpoint=f"{tmp_path}/rdzv", worker="saves_at_sigterm")
    job.arguments = [str(tmp_path), "2", "asks"]
    start_preemptible(job, by_command=by_command)
    job.wait(lambda: len(list(tmp_path.glob("trains-*"))) == 2, "the training")

    preempt(job, job.nodes["b"], by_command=by_command)
    job.start("replacement")

    job.expect_to_end_well("a", "replacement")
    assert [shard.read_text() for shard in tmp_path.glob("shard-*")] == ["signals: 0"] * 2
    assert "all workers have saved or ended" in job.nodes["a"].log()


def test_a_script_that_only_handles_sigterm_gets_it_at_once_despite_leave_notice(make_job, tmp_path):
    job = make_job("2", backend="folder", endpoint=f"{tmp_path}/rdzv", worker="saves_at_sigterm")
    job.arguments = [str(tmp_path), "0"]
    start_preemptible(job, by_command=False)  # the notice would outlast this test
    job.wait(lambda: len(list(tmp_path.glob("trains-*"))) == 2, "the training")

    job.nodes["b"].signal(signal.SIGTERM)

    assert job.statuses("b") == {"b": 143}
    assert [shard.read_text() for shard in tmp_path.glob("shard-*")] == ["signals: 1"] * 2
    assert "no worker asks for notices" in job.nodes["a"].log()


ONE_WORKER_ASKS = """
import os, pathlib, signal, sys, time
from rdzv_core import worker

signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
saving = pathlib.Path(os.environ["FOLDER"], "saving")
is_asking = os.environ["ASKS"] == "yes"
while not saving.exists():
    if is_asking and worker.notice():
        saving.touch()
    pathlib.Path(os.environ["FOLDER"], f"trains-{is_asking}").touch()
    time.sleep(0.02)
time.sleep(0 if is_asking else 3)  # the save
print("has saved its shard", flush=True)
worker.saved(wait=True)
"""


def test_one_worker_that_asks_keeps_the_notice_for_all_even_on_a_node_without_leave_notice(make_job, tmp_path):
    job = make_job("2", backend="folder", endpoint=f"{tmp_path}/rdzv", worker="snippet")
    job.arguments = [ONE_WORKER_ASKS]
    job.environment["FOLDER"] = str(tmp_path)
    job.start("asks", ASKS="yes")
    leaving = job.start("leaves", ASKS="no", RDZV_LEAVE_NOTICE="600")
    job.wait(lambda: len(list(tmp_path.glob("trains-*"))) == 2, "the training")

    leaving.signal(signal.SIGTERM)

    assert job.statuses("leaves") == {"leaves": 143}
    assert all("has saved its shard" in node.log() for node in job.nodes.values()), job.story()


WATCHES_THE_ANNOUNCEMENT = """
import os, pathlib, signal, sys, time
import rdzv_core.worker

signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
print("has set its handler", flush=True)
announcement = pathlib.Path(os.environ["ANNOUNCEMENT"])
while not announcement.exists():
    time.sleep(0.02)
time.sleep(3)  # the save
print("has saved its shard", flush=True)
"""


def test_a_notice_by_command_does_not_run_a_handler_that_would_end_a_save(make_job, tmp_path):
    job = make_job("2", backend="folder", endpoint=f"{tmp_path}/rdzv", worker="snippet")
    job.arguments = [WATCHES_THE_ANNOUNCEMENT]
    job.environment["ANNOUNCEMENT"] = str(tmp_path / "announcement")
    start_preemptible(job, by_command=True)
    job.wait(lambda: all("has set its handler" in node.log() for node in job.nodes.values()), "the handlers")

    leaving = with_rank(job, 1)
    preempt(job, leaving, by_command=True)
    job.wait(lambda: "restarts when all workers have saved" in leaving.log(), "the notice")
    (tmp_path / "announcement").touch()

    assert job.statuses(leaving.name) == {leaving.name: 69}
    assert all("has saved its shard" in node.log() for node in job.nodes.values()), job.story()


@pytest.mark.before_release
def test_a_notice_command_that_is_true_from_the_start_gives_69(make_job, tmp_path):
    job = make_job("1", backend="folder", endpoint=f"{tmp_path}/rdzv", worker="snippet")
    job.arguments = ["import signal; signal.pause()"]
    job.start("a", RDZV_NOTICE_COMMAND="true", RDZV_LEAVE_NOTICE="1")

    assert job.statuses() == {"a": 69}, job.story()
