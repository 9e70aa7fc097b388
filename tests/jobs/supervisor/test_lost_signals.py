"""Real launchers and workers end although Python or a native thread has swallowed their signal."""

from __future__ import annotations

import signal
import sys
import time

import pytest

from rdzv_core.command import main
from rdzv_launcher.supervisor.signals import ECHO_SECONDS
from tests.jobs.launcher import Job, Node
from tests.jobs.queries import wait_for_log
from tests.jobs.snippets import HEAD

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(240)]

DROPS_A_SIGNAL = """
import signal

class Garbage:
    def __del__(self):
        signal.raise_signal({number})

signal.signal(signal.SIGUSR2, lambda *_: Garbage())
from torch.distributed.run import main
main()
"""
"""A torchrun that gets a signal in a finalizer, when the test sends SIGUSR2."""

SAVES = """
def save(number, _frame):
    Path(f"saved at {number}").touch()
    os._exit(0)

signal.signal(signal.SIGTERM, save)
signal.signal(signal.SIGINT, save)
ready()
wait_for("never")
"""

MISSES_A_SIGTERM = """
from rdzv_core import worker

if life:
    sys.exit()
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
worker.notice()
ready()
signal.sigwait({signal.SIGTERM})  # our handler does not run, as in a native thread
signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
wait_for("never")
"""


@pytest.fixture
def job(make_job, tmp_path) -> Job:
    return make_job("1", backend="folder", endpoint=str(tmp_path / "rdzv"))


def start(job: Job, launcher: list[str], program: str, conf: str) -> Node:
    options = [f"--rdzv-backend={job.backend}", f"--rdzv-endpoint={job.endpoint}", f"--rdzv-id={job.run_id}"]
    options += ["--local-addr=127.0.0.1", f"--rdzv-conf={conf}", "--no-python"]
    node = job.run("a", [*launcher, *options, sys.executable, "-c", HEAD + program])
    wait_for_log(job, node, "READY\n")
    return node


@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 143), (signal.SIGINT, 1)])
def test_launcher_whose_signal_is_dropped_lets_its_workers_save_and_exits(job, number, status):
    launcher = [sys.executable, "-c", DROPS_A_SIGNAL.format(number=int(number))]
    node = start(job, launcher, SAVES, "fail_when_drained=true")

    node.process.send_signal(signal.SIGUSR2)

    assert job.statuses() == {"a": status}
    assert "Exception ignored" in node.log()
    assert (job.folder / f"saved at {int(number)}").exists()


def test_worker_that_misses_the_sigterm_of_a_restart_needs_no_sigkill(job):
    node = start(job, ["torchrun"], MISSES_A_SIGTERM, "leave_notice=1s")

    main(["restart", job.run_id, "--yes", "--backend=folder", f"--endpoint={job.endpoint}"])

    assert job.statuses() == {"a": 0}
    assert "Killing" not in node.log()


@pytest.mark.before_release
def test_worker_that_misses_the_sigterm_of_an_ending_launcher_needs_no_sigkill(job):
    node = start(job, ["torchrun"], MISSES_A_SIGTERM, "leave_notice=600s")

    node.process.send_signal(signal.SIGTERM)
    wait_for_log(job, node, "its launcher got SIGTERM")
    time.sleep(ECHO_SECONDS)  # an earlier repetition would not end the notice
    node.process.send_signal(signal.SIGTERM)

    assert job.statuses() == {"a": 143}
    assert "closing signal SIGTERM" in node.log()
    assert "forcefully" not in node.log()
