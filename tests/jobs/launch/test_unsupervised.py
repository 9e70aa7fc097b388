"""With ``supervise=false``, torch's agent runs unchanged, and status 0 still means that the job has succeeded."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator

import pytest
from rdzv_redis import RedisServer

from tests.jobs.launcher import CONF, Job, MakeJob, Node, wait_for_exit
from tests.jobs.queries import rdzv, wait_for_log
from tests.tiers import before_release

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(240)]

STEADY = {**CONF, "keep_alive_interval": 5}


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    with RedisServer() as server:
        yield server.endpoint


@pytest.fixture
def run(make_job: MakeJob, endpoint: str):
    """Start the nodes a and b, in order of rank. Only those that ``supervised`` names have a supervisor."""

    def start(nnodes: str, supervised: str = "", conf: dict | None = None, **settings) -> tuple[Job, ...]:
        settings |= {"conf": STEADY | (conf or {}), "environment": {"RDZV_SUPERVISE": "false"}}
        job = make_job(nnodes, backend="redis", endpoint=endpoint, worker="obedient", **settings)
        for number, name in enumerate("ab", 1):
            job.local_addr = f"127.0.0.{number}"
            job.start(name, RDZV_SUPERVISE=str(name in supervised))
        job.wait(lambda: all(node.progress("ready") for node in job.nodes.values()), "all workers")
        return job, *job.nodes.values()

    return start


def ends(node: Node, status: int = 0) -> None:
    (node.folder / "exit").write_text(str(status))


def finishes_first(job: Job, node: Node) -> None:
    ends(node)
    wait_for_log(job, node, "has finished, and waits")


def test_a_drained_node_exits_with_69(run):
    job, a, _ = run("1:2", conf={"last_call_timeout": 300})

    rdzv(job.endpoint, job.backend, "drain", job.run_id, "127.0.0.2", "--yes")
    assert job.statuses("b") == {"b": 69}, job.story()

    ends(a)
    job.expect_to_end_well("a")


LOOK_AT_THE_AGENT = """
import json, signal, sys
from torch.distributed import run
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.multiprocessing import api

def methods_of(instance):
    return {name: getattr(instance, name) for name in dir(type(instance)) if callable(getattr(type(instance), name))}

def find_foreign(functions):
    codes = {name: getattr(function, "__code__", None) for name, function in functions.items()}
    return [name for name, code in codes.items() if code and "rdzv_launcher" in code.co_filename]

class Agent(LocalElasticAgent):
    def _exit_barrier(self):
        handlers = {number.name: signal.getsignal(number) for number in signal.Signals}
        print(json.dumps(find_foreign(methods_of(self) | methods_of(self._pcontext) | handlers)), flush=True)
        super()._exit_barrier()

sys.modules["torch.distributed.launcher.api"].LocalElasticAgent = Agent
run.main()
"""
LOOK_AT_THE_WORKER = "import os, sys; print('hook' * (sys.excepthook.__module__ != 'sys'), os.environ['RDZV_ROUND'])"
REPLACED = ["_monitor_workers", "_start_workers", "_close", "SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM"]


@pytest.mark.parametrize(("supervise", "foreign", "in_worker"), [("false", [], " 1"), ("true", REPLACED, "hook 1")])
def test_agent_context_and_signals_have_only_torchs_own_methods(
    fork_server, endpoint, tmp_path, supervise, foreign, in_worker
):
    (tmp_path / "launch.py").write_text(LOOK_AT_THE_AGENT)
    (tmp_path / "train.py").write_text(LOOK_AT_THE_WORKER)
    where = ["--rdzv-backend=redis", f"--rdzv-endpoint={endpoint}", f"--rdzv-id={supervise}", "--local-addr=127.0.0.1"]
    words = [*where, f"--rdzv-conf=supervise={supervise}", str(tmp_path / "train.py")]

    launcher = fork_server.start(words, dict(os.environ), tmp_path / "log", tmp_path / "launch.py")
    status = wait_for_exit(launcher, tmp_path / "log")

    lines = (tmp_path / "log").read_text().splitlines()
    assert status == 0, lines
    assert json.dumps(foreign) in lines
    assert in_worker in lines


@pytest.mark.parametrize(
    ("supervised", "last"), [("", 0), ("", 1), ("a", 0), before_release("a", 1), before_release("b", 0), ("b", 1)]
)
def test_a_finished_node_and_a_spare_exit_with_the_outcome_of_the_job(run, supervised, last):
    job, a, b = run("2", supervised)
    wait_for_log(job, job.start("s"), "is a spare")
    finishes_first(job, b)
    ends(a, last)
    assert set(job.statuses().values()) == {last}, job.story()


@pytest.mark.before_release
def test_another_job_with_the_same_id_does_not_succeed_without_running(run):
    job, a, b = run("2")
    other = job.start("other", "--another-command")
    wait_for_log(job, other, "has a job with a different command")
    ends(a), ends(b)
    assert job.statuses() == {"a": 0, "b": 0, "other": 1}, job.story()


@pytest.mark.before_release
def test_after_sigterm_a_job_without_restarts_waits_for_a_replacement(run):
    job, a, b = run("2")
    b.signal(signal.SIGTERM)
    assert job.statuses("b") == {"b": 1}
    wait_for_log(job, a, "A lost node needs a replacement")

    c = job.start("c")
    job.wait(lambda: a.lives() == 2 and c.lives() == 1, "a second round")
    ends(a), ends(c)
    job.expect_to_end_well("a", "c")


@pytest.mark.before_release
def test_workers_that_exit_with_0_at_sigterm_have_not_finished(run):
    job, a, b = run("2")
    finishes_first(job, a)
    b.signal(signal.SIGTERM)
    assert job.statuses() == {"a": 1, "b": 1}, job.story()


@pytest.mark.before_release
def test_a_restart_does_not_wait_for_the_exit_barrier_of_a_finished_node(run):
    job, a, b = run("1:2", max_restarts=1)
    finishes_first(job, a)
    ends(b, 1)
    job.wait(lambda: b.lives() == 2, "a second round")
    ends(b)
    job.expect_to_end_well()


@pytest.mark.before_release
def test_a_finished_node_waits_until_finish_timeout(run):
    job, a, b = run("2", conf={"finish_timeout": 0.5})
    ends(b)
    assert job.statuses("b") == {"b": 75}
    ends(a)
    job.expect_to_end_well("a")


@pytest.mark.before_release
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=lambda number: number.name)
def test_a_finished_node_that_gets_a_signal_before_the_end_of_the_job_has_not_succeeded(run, number):
    job, a, _ = run("2")
    finishes_first(job, a)
    a.signal(number)
    assert job.statuses("a") == {"a": 1}, job.story()
