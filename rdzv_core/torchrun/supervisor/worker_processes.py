"""The processes of one round's workers: how they have ended, and the one routine that stops them.

A worker is its whole session. Its DataLoader's processes keep the memory of its card until they have ended too.
"""

from __future__ import annotations

import logging
import math
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torch.distributed.elastic.agent.server import RunResult, WorkerState
from torch.distributed.elastic.multiprocessing.errors import ProcessFailure

from rdzv_core.dynamic.door import Evidence, WorkerFailure
from rdzv_core.torchrun.private_torch import assumptions
from rdzv_core.torchrun.proc import processes
from rdzv_core.torchrun.proc.writes import Writes
from rdzv_core.torchrun.rules.supervise import Work
from rdzv_core.torchrun.supervisor.stderr import Stderr
from rdzv_core.torchrun.supervisor.worker_failures import (
    ExitWatch,
    count_memory_kills,
    describe_failure,
    recorded,
    recorded_exceptions,
)
from rdzv_core.worker.board import Slot

logger = logging.getLogger(__name__)

_STUCK = WorkerFailure(text="a worker is stuck in the kernel", evidence=Evidence.OWN_ERROR, symptom="stuck")
_BY_SIGTERM = (-signal.SIGTERM, 128 + signal.SIGTERM)


@dataclass(slots=True, kw_only=True)
class _Worker:
    rank: int
    local_rank: int
    pid: int
    poll: Callable[[], int | None]
    error_file: str
    stderr: Stderr
    status: int | None = None
    failure: WorkerFailure | None = None
    exit_watch: ExitWatch = field(default_factory=ExitWatch)
    leaders: dict[int, int | None] = field(default_factory=dict)
    """The sessions of this worker, each with the start time of its leader."""
    strays: dict[int, int | None] = field(default_factory=dict)
    """Its processes outside of these sessions, each with its start time."""
    living: set[int] = field(default_factory=set)
    writes: Writes = field(default_factory=Writes)


class Group:
    """The workers that torch's ``agent`` has started last. ``read_slot`` returns what a rank has said last.

    An agent that does not start processes as torch's does is left to stop them itself.
    """

    def __init__(self, agent: Any, read_slot: Callable[[int], Slot]) -> None:
        self._read_slot = read_slot
        self._context: Any = getattr(agent, "_pcontext", None)
        self._prints_errors = isinstance(agent.get_worker_group().spec.entrypoint, str)
        polls, error_files = _polls(self._context), getattr(self._context, "error_files", {})
        stderrs, self._memory_kills = getattr(self._context, "stderrs", {}), count_memory_kills()
        self._workers = [
            _Worker(
                rank=worker.global_rank,
                local_rank=worker.local_rank,
                pid=worker.id,
                poll=polls[worker.local_rank],
                error_file=error_files.get(worker.local_rank, ""),
                stderr=Stderr(worker.global_rank, stderrs.get(worker.local_rank, "")),
                leaders={worker.id: processes.started_at(worker.id)},
            )
            for worker in agent.get_worker_group().workers
            if worker.local_rank in polls
        ]
        self._failed: list[_Worker] = []
        """In the order in which that was seen."""
        self._result: Any = None
        """The agent's own last word about the workers, if it has said one."""
        self._is_stopping = self._is_killing = False

    # --- how they do ---------------------------------------------------------------------------------------

    def look(self, ask_agent: Callable[[], Any], now: float) -> None:
        """Find out whether workers have ended. ``ask_agent`` is the agent's own check."""
        self._poll(now)
        if self._is_stopping or self._failed or self._result is not None:
            return
        with self._unstoppable(self.has_workers):  # one may fail just now, and torch would then stop the others
            result = ask_agent()
        self._poll(now)
        if result.state != WorkerState.HEALTHY and not self._failed:
            self._result = result

    @property
    def work(self) -> Work:
        """How the workers have ended by themselves."""
        if self._result is None and not self._failed:
            return Work.RUNNING
        return Work.FINISHED if not self._failed and self._result.state == WorkerState.SUCCEEDED else Work.FAILED

    @property
    def has_workers(self) -> bool:
        """Whether a worker lives that may still end by itself."""
        if not self._workers:
            return self._result is None
        living = (worker for worker in self._workers if worker.status is None)
        return any(not (self._failed and _has_returned(self._context, worker.local_rank)) for worker in living)

    @property
    def died_of_sigterm(self) -> bool:
        """Whether a worker has failed in this way."""
        return any(worker.status in _BY_SIGTERM for worker in self._failed)

    def failure(self) -> WorkerFailure | None:
        """Return the failure that says most; also that of a worker which has recorded an error, and not ended yet."""
        failures = [worker.failure for worker in self._failed if worker.failure]
        running = [worker for worker in self._workers if worker.status is None and not self._is_stopping]
        failures += [self._describe(worker) for worker in running if recorded_exceptions(worker.error_file)]
        if self._result is not None and self._result.state != WorkerState.SUCCEEDED:
            failures += failures_in(self._result)
        return max(failures, key=lambda failure: failure.evidence, default=None)

    def result(self) -> Any:
        """Return the ``RunResult`` for workers that have finished or failed. Those that were stopped are not in it."""
        if not self._failed:
            return self._result
        strongest = max(worker.failure.evidence for worker in self._failed if worker.failure)
        first = sorted(self._failed, key=lambda worker: not worker.failure or worker.failure.evidence < strongest)
        return RunResult(state=WorkerState.FAILED, failures={worker.rank: _for_torch(worker) for worker in first})

    def _poll(self, now: float) -> None:
        for worker in self._workers:
            if worker.status is None:
                worker.status = worker.poll()
            if self._is_stopping or worker.failure is not None:
                continue
            slot = self._read_slot(worker.rank)
            hangs = worker.status is None and worker.exit_watch.hangs(worker.pid, worker.error_file, slot, now)
            if worker.status or hangs:
                worker.failure = self._describe(worker)
                self._failed.append(worker)
                self._log_failure(worker, worker.failure)

    def _describe(self, worker: _Worker) -> WorkerFailure:
        lacked = count_memory_kills() > self._memory_kills
        return describe_failure(worker.rank, worker.status, worker.error_file, worker.stderr, lacked_memory=lacked)

    def _log_failure(self, worker: _Worker, failure: WorkerFailure) -> None:
        how = "has failed, and does not end" if worker.status is None else "has failed"
        trace = "" if self._prints_errors else recorded(worker.error_file)[1].rstrip()
        text = "The worker of local rank %d (process %d) %s: %s.%s"
        logger.warning(text, worker.local_rank, worker.pid, how, failure.text, trace and f"\n{trace}")
        if failure.evidence is Evidence.ABORTED and not worker.stderr.is_readable:
            logger.info(
                "An abort blames no host unless its error can be read. To allow that, pass --tee=2 to torchrun."
            )

    @contextmanager
    def _unstoppable(self, applies: bool) -> Iterator[None]:
        if not (applies and self._workers):
            yield
            return
        self._context._close = _do_nothing
        try:
            yield
        finally:
            del self._context._close

    # --- stopping them -------------------------------------------------------------------------------------

    def look_at_processes(self, now: float) -> None:
        """Find out which processes live, and whether they write. This costs more than :meth:`look`."""
        sessions = processes.by_session()
        for worker in self._workers:
            self._find_processes(worker, sessions)
            if self._is_killing:  # one may have forked just before SIGKILL
                processes.send(worker.living, signal.SIGKILL)
            elif worker.living:
                worker.writes.look(worker.living, now)

    @property
    def has_processes(self) -> bool:
        """Whether a process lived at the last :meth:`look_at_processes`."""
        return any(worker.living for worker in self._workers)

    def wrote_at(self, now: float) -> float:
        """Return when a worker that lives last wrote to a file; ``now`` if one is in a pause that it has announced."""
        living = [(worker, self._read_slot(worker.rank)) for worker in self._workers if worker.living]
        if any(worker.status is None and now < slot.at + slot.pause for worker, slot in living):
            return now
        return max((worker.writes.last for worker, _ in living), default=-math.inf)

    def terminate(self) -> None:
        """Send SIGTERM to all processes. From now on, the end of a worker is no failure."""
        self._is_stopping, sessions = True, processes.by_session()
        for worker in self._workers:
            if worker.status is None and worker.pid not in sessions:  # a function: it is in the launcher's session
                self._adopt_descendants(worker, {worker.pid})
            self._find_processes(worker, sessions)
            processes.send(worker.living, signal.SIGTERM, signal.SIGCONT)  # a stopped process would not act on it

    def kill(self) -> list[int]:
        """Send SIGKILL to the processes that are left, and to all below them. Return their ranks."""
        left, self._is_killing = [worker for worker in self._workers if worker.living], True
        for worker in left:
            self._adopt_descendants(worker, worker.living)
            processes.send(worker.living.union(worker.strays), signal.SIGKILL)
        return [worker.rank for worker in left]

    def abandon(self) -> list[int]:
        """Return the processes that SIGKILL has not ended, and keep torch from waiting for them."""
        self._context._close = _do_nothing
        return sorted(pid for worker in self._workers for pid in worker.living)

    def keep_logs(self, number: int) -> None:
        """Rename torch's folder for this attempt. It deletes that if the next round has the same count of restarts."""
        attempt = Path(self._workers[0].error_file).parent.parent if self._workers else Path()
        if attempt.name.startswith("attempt_"):
            with suppress(OSError):
                attempt.rename(attempt.with_name(f"{attempt.name}_round_{number}"))

    def _adopt_descendants(self, worker: _Worker, pids: set[int]) -> None:
        worker.strays |= {pid: processes.started_at(pid) for pid in processes.with_descendants(pids)}

    def _find_processes(self, worker: _Worker, sessions: dict[int, set[int]]) -> None:
        program = int(self._read_slot(worker.rank).pid)
        is_elsewhere = program in sessions and program not in worker.leaders  # as behind setsid
        if is_elsewhere and worker.status is None and program in processes.with_descendants([worker.pid]):
            worker.leaders[program] = processes.started_at(program)
        # The id of a session that has ended may be another process's by now.
        worker.leaders = {pid: at for pid, at in worker.leaders.items() if processes.started_at(pid) in (at, None)}
        worker.strays = {pid: at for pid, at in worker.strays.items() if processes.started_at(pid) == at}
        found = {pid for leader in worker.leaders for pid in sessions.get(leader, ())}.union(worker.strays)
        worker.living = set(filter(processes.is_alive, found | {worker.pid} if worker.status is None else found))


def failures_in(result: Any) -> list[WorkerFailure]:
    """Describe the failures in a ``RunResult`` of the agent. It lists the workers that it has stopped too."""
    if not result.failures:
        return [_STUCK] if result.state == WorkerState.UNHEALTHY else []
    own = {rank: one for rank, one in result.failures.items() if one.exitcode != -signal.SIGTERM} or result.failures
    return [describe_failure(rank, one.exitcode, one.error_file) for rank, one in own.items()]


def _polls(context: Any) -> dict[int, Callable[[], int | None]]:
    """Return, by local rank, what asks for the exit status of a worker; nothing if we do not know this context."""
    if not assumptions.PROCESSES.holds or not os.path.exists("/proc/self/stat"):
        return {}
    with suppress(AttributeError):
        return {rank: handler.proc.poll for rank, handler in context.subprocess_handlers.items()}
    with suppress(AttributeError):
        return {rank: _exit_code_of(process) for rank, process in enumerate(context._pc.processes)}
    return {}


def _exit_code_of(process: Any) -> Callable[[], int | None]:
    return lambda: process.exitcode


def _has_returned(context: Any, local_rank: int) -> bool:
    """A worker whose function has returned stays until those of all others have."""
    with suppress(AttributeError, LookupError, OSError):
        return local_rank in context._return_values or not context._ret_vals[local_rank].empty()
    return False


def _for_torch(worker: _Worker) -> Any:
    about = {"local_rank": worker.local_rank, "pid": worker.pid, "exitcode": worker.status or 1}
    is_readable = any(recorded(worker.error_file))  # torch fails on half a file
    return ProcessFailure(**about, error_file=worker.error_file if is_readable else "")


def _do_nothing(*_: Any, **__: Any) -> None:
    pass
