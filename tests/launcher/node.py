"""Scripted processes as the workers of one launcher. They are in torch's own context, but no agent runs."""

from __future__ import annotations

import importlib.util
import signal
from types import SimpleNamespace

from rdzv_launcher.rules.supervise import Work
from rdzv_launcher.sampling.sampler import WorkerSampler
from tests.launcher.scenes import OPTIONS
from tests.launcher.scripted import ScriptedProcess

if importlib.util.find_spec("torch") is not None:
    from torch.distributed.elastic.agent.server import RunResult, WorkerState
    from torch.distributed.elastic.multiprocessing.api import SubprocessContext
    from torch.distributed.elastic.multiprocessing.subprocess_handler import SubprocessHandler

    from rdzv_launcher.supervisor.worker_processes import WorkerProcesses


class Node:
    """The workers of one launcher. Each look is ten seconds after the last."""

    def __init__(self, scripted: tuple[ScriptedProcess, ...], memory, orphans) -> None:
        context = self.context = SubprocessContext.__new__(SubprocessContext)
        context.entrypoint, context.nprocs, context.stdouts, context.stderrs = "python", len(scripted), {}, {}
        context.error_files = {rank: one.error_file for rank, one in enumerate(scripted)}
        context.subprocess_handlers = {rank: _handler_of(one) for rank, one in enumerate(scripted)}
        context._running_local_ranks, context._failures = set(range(len(scripted))), {}
        context.close = lambda: context._close(death_sig=signal.SIGTERM, timeout=60)
        ranks = [SimpleNamespace(global_rank=rank, local_rank=rank) for rank in range(len(scripted))]
        group = SimpleNamespace(workers=ranks, spec=SimpleNamespace(entrypoint="python"))
        self.agent = SimpleNamespace(_pcontext=context, get_worker_group=lambda: group, _remaining_restarts=1)
        self.samplers = {
            rank: WorkerSampler(rank, one.process.pid, memory, OPTIONS) for rank, one in enumerate(scripted)
        }
        self.memory, self.workers, self.now = memory, WorkerProcesses(self.agent, self.samplers, orphans), 0.0

    def ask_agent(self) -> RunResult:
        if (result := self.context._poll()) is None:
            return RunResult(state=WorkerState.HEALTHY)
        state = WorkerState.FAILED if result.is_failed() else WorkerState.SUCCEEDED
        return RunResult(state=state, failures=result.failures)

    def look(self, *, has_notice: bool = False) -> Work:
        self.now += 10
        self.workers.look(self.ask_agent, self.now, has_notice=has_notice)
        return self.workers.work

    def has_processes(self) -> bool:
        self.now += 10
        self.workers.look_at_processes(self.now)
        return self.workers.has_processes


def _handler_of(scripted: ScriptedProcess) -> SubprocessHandler:
    handler = SubprocessHandler.__new__(SubprocessHandler)
    handler.proc, handler._stdout, handler._stderr = scripted.process, None, None
    return handler
