"""Real launchers let their workers save after a notice, whatever becomes of the other workers."""

from __future__ import annotations

import signal

import pytest

from tests.jobs.launcher import CONF, MakeJob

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
