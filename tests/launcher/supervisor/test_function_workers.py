"""Workers that are functions, in torch's own context: when one fails, the supervisor decides about the others."""

from __future__ import annotations

import importlib.util
import os
import signal
import sys
import time
from types import SimpleNamespace

import pytest
from rdzv_testing.suite import eventually

from rdzv_launcher.proc import processes
from rdzv_launcher.rules.supervise import Work
from rdzv_launcher.sampling.sampler import WorkerSampler
from tests.launcher.scenes import OPTIONS
from tests.launcher.scripted import await_end

if importlib.util.find_spec("torch") is not None:
    from torch.distributed.elastic.agent.server import RunResult, WorkerState
    from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, start_processes

    from rdzv_launcher.supervisor.worker_processes import WorkerProcesses

pytestmark = [pytest.mark.needs_torch, pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")]

TORCHS_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)  # it replaces their handlers
LIFETIME = 120  # a worker that a failed test leaves behind ends by itself


def run(behaviour: str, folder) -> str:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    if behaviour == "returns":
        return "x" * 1_000_000  # more than a pipe holds
    if behaviour == "exits slowly":  # it has closed its descriptors, and has no exit status yet
        os.closerange(3, 4096)
    (folder / behaviour).touch()
    if behaviour == "calls sys.exit":
        sys.exit()  # torch itself turns sys.exit(0) into a return value
    if behaviour == "calls os._exit":
        os._exit(0)
    if behaviour == "raises":
        raise ValueError("no step")
    time.sleep(LIFETIME)
    os._exit(3)


class Node:
    def __init__(self, behaviours, folder, memory, orphans) -> None:
        ranks = range(len(behaviours))
        self.context = start_processes(
            "test",
            run,
            args={rank: (behaviours[rank], folder) for rank in ranks},
            envs={rank: {} for rank in ranks},
            logs_specs=DefaultLogsSpecs(log_dir=str(folder / "logs")),
            start_method="fork",
        )
        self.pids = self.context.pids()

        workers = [SimpleNamespace(global_rank=rank, local_rank=rank) for rank in ranks]
        group = SimpleNamespace(workers=workers, spec=SimpleNamespace(entrypoint=run))
        agent = SimpleNamespace(_pcontext=self.context, get_worker_group=lambda: group)
        samplers = {rank: WorkerSampler(rank, self.pids[rank], memory, OPTIONS) for rank in ranks}
        self.workers = WorkerProcesses(agent, samplers, orphans)

    def ask_agent(self) -> RunResult:
        if (result := self.context.wait(0)) is None:
            return RunResult(state=WorkerState.HEALTHY)
        state = WorkerState.FAILED if result.is_failed() else WorkerState.SUCCEEDED
        return RunResult(state=state, return_values=result.return_values, failures=result.failures)

    def look(self) -> Work:
        self.workers.look(self.ask_agent, time.monotonic())
        return self.workers.work

    def kill(self, rank: int) -> None:
        os.kill(self.pids[rank], signal.SIGKILL)
        await_end(self.pids[rank])


@pytest.fixture
def launch(share, orphans, tmp_path):
    handlers = {number: signal.getsignal(number) for number in TORCHS_SIGNALS}
    nodes = []

    def start(*behaviours: str) -> Node:
        nodes.append(Node(behaviours, tmp_path, share(), orphans))
        markers = [tmp_path / one for one in behaviours if one != "returns"]
        eventually("the start of the workers", lambda: all(marker.exists() for marker in markers))
        return nodes[-1]

    yield start
    for node in nodes:
        for process in node.context._pc.processes:
            process.kill()
            process.join()
    for number, handler in handlers.items():
        signal.signal(number, handler)


def test_a_function_that_dies_during_the_check_of_the_agent_does_not_let_torch_stop_the_others(launch):
    node = launch("saves", "trains")

    node.workers.look(lambda: node.kill(1) or node.ask_agent(), time.monotonic())

    assert (node.look(), list(node.workers.result().failures)) == (Work.FAILED, [1])
    assert processes.is_alive(node.pids[0])


def test_the_check_of_the_agent_does_not_read_a_value_that_a_dead_function_has_half_sent(launch):
    node = launch("saves", "returns")
    queue = node.context._ret_vals[1]
    eventually("the start of the value", lambda: not queue.empty())
    queue.get = lambda: pytest.fail("torch would wait for the rest of the value")

    node.workers.look(lambda: node.kill(1) or node.ask_agent(), time.monotonic())

    assert node.look() is Work.FAILED


def test_a_function_whose_status_somebody_else_has_taken_has_failed(launch):
    node = launch("saves", "raises")
    eventually("the end of the worker", lambda: os.waitpid(node.pids[1], os.WNOHANG)[0])

    assert node.look() is Work.FAILED


def test_the_check_of_the_agent_does_not_wait_for_a_function_that_exits_slowly(launch):
    node = launch("saves", "exits slowly")
    assert node.look() is Work.RUNNING

    node.kill(1)

    assert (node.look(), list(node.workers.result().failures)) == (Work.FAILED, [1])
    assert processes.is_alive(node.pids[0])


def test_functions_that_return_have_finished_with_their_values(launch):
    node = launch("returns", "returns")

    eventually("the end of the workers", lambda: node.look() is not Work.RUNNING)

    assert node.workers.work is Work.FINISHED
    assert [len(value) for value in node.workers.result().return_values.values()] == [1_000_000] * 2


@pytest.mark.parametrize("how", ["calls sys.exit", "calls os._exit"])
@pytest.mark.parametrize("other", ["returns", "calls sys.exit"])
def test_a_function_that_exits_with_0_has_finished_without_a_value(launch, how, other):
    node = launch(how, other)

    eventually("the end of the workers", lambda: node.look() is not Work.RUNNING)

    assert node.workers.work is Work.FINISHED
    assert node.workers.result().return_values == {0: None, 1: "x" * 1_000_000 if other == "returns" else None}


def test_a_function_that_exits_with_0_does_not_end_one_that_still_saves(launch):
    node = launch("saves", "calls sys.exit")
    await_end(node.pids[1])

    assert [node.look(), node.look()] == [Work.RUNNING, Work.RUNNING]
    assert processes.is_alive(node.pids[0])
