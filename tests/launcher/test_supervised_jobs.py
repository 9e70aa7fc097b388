"""Each test follows one input through the supervisor to its effect. ``test_supervise.py`` has the rules themselves."""

from __future__ import annotations

import importlib.util
import logging
import sys
from collections.abc import Iterator
from contextlib import nullcontext

import pytest

from rdzv_core.errors import RendezvousClosedError
from rdzv_core.events import RoundStalled
from tests.engine.runtime.handlers import BRISK, SOON, HandlerCluster

if importlib.util.find_spec("torch") is not None:
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

    from tests.launcher.agents import Agents

pytestmark = [pytest.mark.needs_torch, pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")]

WITH_API = "from rdzv_core import worker\n"


@pytest.fixture
def job(cluster: HandlerCluster, tmp_path, monkeypatch, caplog) -> Iterator[Agents]:
    monkeypatch.setattr("socket.getfqdn", lambda *_: "localhost")
    monkeypatch.setattr("rdzv_launcher.supervisor.leaving.SHUTDOWN_SECONDS", 0.2)
    caplog.set_level(logging.INFO, "rdzv_core")
    agents = Agents(cluster, tmp_path)
    yield agents
    agents.end()


def last_line(caplog) -> str:
    return [record.getMessage() for record in caplog.records if record.name.startswith("rdzv_core")][-1]


def test_workers_whose_steps_have_stopped_are_restarted(job):
    launcher = job.start(
        WITH_API + "if number == 1: worker.progress(1); worker.progress(2); wait_for('end')",
        restarts=1,
        stall_timeout=0.3,
    )
    assert not launcher.result().is_failed()
    assert launcher.node.event(RoundStalled).round == 1


def test_the_last_line_names_host_error_and_hidden_stderr_even_without_the_store(job, caplog):
    launcher = job.start("say('began'); wait_for('crash'); sys.exit(3)")
    job.wait_for("began")
    job.cluster.store.cut()
    job.say("crash")

    with pytest.raises(ChildFailedError):
        launcher.result()
    assert "host-0 failed: rank 0 exited with status 3" in last_line(caplog)
    assert str(next(job.folder.rglob("stderr.log"))) in last_line(caplog)


def test_a_save_that_raises_at_a_notice_is_named_although_its_worker_has_not_exited(job, caplog):
    program = "say('began')\nwhile not worker.notice(): time.sleep(0.01)\nraise OSError('the disk is full')"
    launcher = job.start(WITH_API + "atexit.register(wait_for, 'end')\n" + program, (1, 1), leave_notice=60)
    job.wait_for("began")
    launcher.handler.give_notice(60, "maintenance")
    assert launcher.result() is None
    assert "OSError: the disk is full" in caplog.text


def test_a_launcher_that_was_cut_off_stops_its_workers_and_ends_well_if_the_job_has_succeeded(job):
    staying = job.start("say(f'began {number}')\nif number == 1: wait_for('end')", (1, 2), options=BRISK)
    job.cluster.seen(staying.node)  # so it leads
    lost = job.start("say('began too'); wait_for('end')", (1, 2), options=BRISK, exit_timeout=0.1)
    job.wait_for("began 1", "began too")
    job.cluster.lose(lost.node)
    assert not staying.result().is_failed()

    lost.node.backend.cut = False
    with pytest.raises(RendezvousClosedError, match="success"):  # torchrun exits with 0
        lost.result()


@pytest.mark.parametrize(("crashes", "has_failed"), [(1, False), (2, True)])
def test_a_crash_uses_up_a_restart(job, crashes, has_failed):
    launcher = job.start(f"sys.exit(number <= {crashes})", restarts=1)
    with pytest.raises(ChildFailedError) if has_failed else nullcontext():
        launcher.result()
    assert job.cluster.register.round == 2


def test_the_loss_of_a_node_uses_up_no_restart(job):
    program = "say(f'began {number}')\nif number == 1: wait_for('end')\nsys.exit(number == 2)"
    staying = job.start(program, (1, 2), restarts=1)
    job.cluster.seen(staying.node)  # so it leads
    lost = job.start("say('began too'); wait_for('end')", (1, 2))
    job.wait_for("began 1", "began too")

    job.cluster.lose(lost.node)
    assert not staying.result().is_failed()
    assert job.cluster.register.round == 3


def test_a_later_and_clearer_error_of_a_worker_replaces_the_first(job):
    program = "if rank == 0: sys.exit(3)\nwait_for('crash'); os.kill(os.getpid(), signal.SIGKILL)"
    launcher = job.start(program, workers=2, exit_timeout=SOON)
    job.cluster.until("the first report", lambda: "rank 0" in job.cluster.seen(launcher.node).report.failure)
    job.say("crash")

    with pytest.raises(ChildFailedError):
        launcher.result()
    assert "rank 1 was killed by SIGKILL" in job.cluster.register.closed.reason
