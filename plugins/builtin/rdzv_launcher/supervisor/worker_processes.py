"""The processes of one round's workers: how they have ended, and the one routine that stops them.

A worker is its whole session. Its DataLoader's processes keep the memory of its card until they have ended too.
"""

from __future__ import annotations

import logging
import os
import signal
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from torch.distributed.elastic.agent.server import RunResult, WorkerState
from torch.distributed.elastic.multiprocessing.errors import ProcessFailure

from rdzv_engine.for_launcher import Evidence, WorkerFailure
from rdzv_launcher.private_torch import assumptions
from rdzv_launcher.private_torch.agent import under_the_launcher
from rdzv_launcher.proc import processes, saves
from rdzv_launcher.proc.daemons import Daemons
from rdzv_launcher.proc.family import Family
from rdzv_launcher.proc.orphans import Orphans, may_have_zombie
from rdzv_launcher.proc.traffic import Connections
from rdzv_launcher.rules.exits import may_hang_at_exit
from rdzv_launcher.rules.signs import NEVER, Signs, last_saving
from rdzv_launcher.rules.supervise import Work
from rdzv_launcher.sampling.sampler import ERROR_INTERVAL, WorkerSampler
from rdzv_launcher.supervisor.logs import describe_full_folder
from rdzv_launcher.supervisor.stderr import Stderr
from rdzv_launcher.supervisor.worker_failures import (
    count_memory_kills,
    describe_failure,
    recorded,
    recorded_exceptions,
)

logger = logging.getLogger("rdzv_core.torchrun")

LEFTOVER_SECONDS = 2.0
"""After a signal to the launcher: the time for processes that outlive their program, unless they save."""

RECORDED_SECONDS = 10.0
"""A worker that runs so long after its error file was written gets a warning."""

_STUCK = WorkerFailure(text="a worker is stuck in the kernel", evidence=Evidence.OWN_ERROR, symptom="stuck")
_BY_SIGTERM = (-signal.SIGTERM, 128 + signal.SIGTERM)


@dataclass(slots=True, kw_only=True)
class _Worker:
    sampler: WorkerSampler
    local_rank: int
    poll: Callable[[], int | None]
    """Returns the exit status of the process that torch has started."""
    error_file: str
    stderr: Stderr
    daemons: Daemons
    heir: int | None = None
    """If that was a wrapper, and its program goes on: the process to wait for now."""
    wrapper_status: int = 0
    status: int | None = None
    failure: WorkerFailure | None = None
    is_reported: bool = False
    """The log has said that it runs on after its error file."""

    @property
    def family(self) -> Family:
        return self.sampler.family

    def kill(self) -> None:
        """A killed program cannot end its daemons, which may hold a port or a GPU. Only those that save are spared."""
        self.family.send({*self.family.living} - {*self.daemons.saving}, signal.SIGKILL)


class WorkerProcesses:
    """The workers that torch's ``agent`` has started last. ``samplers`` has one for each, by rank.

    An agent that does not start processes as torch's does is left to stop them itself.
    """

    def __init__(self, agent: Any, samplers: Mapping[int, WorkerSampler], orphans: Orphans) -> None:
        self._samplers, self._orphans = samplers, orphans
        self._context: Any = getattr(agent, "_pcontext", None)
        self._prints_errors = isinstance(agent.get_worker_group().spec.entrypoint, str)
        polls, error_files = _polls(self._context), getattr(self._context, "error_files", {})
        stderrs, self._memory_kills = getattr(self._context, "stderrs", {}), count_memory_kills()
        self._workers = [
            _Worker(
                sampler=samplers[worker.global_rank],
                local_rank=worker.local_rank,
                poll=polls[worker.local_rank],
                error_file=error_files.get(worker.local_rank, ""),
                stderr=Stderr(worker.global_rank, stderrs.get(worker.local_rank, "")),
                daemons=Daemons(samplers[worker.global_rank].family),
            )
            for worker in agent.get_worker_group().workers
            if worker.local_rank in polls
        ]
        self._failed: list[_Worker] = []
        """In the order in which that was seen."""
        self._result: Any = None
        """The agent's own last word about the workers, if it has said one."""
        self._looked_at = self._polled_at = NEVER
        self._known: list[int] = []
        """The processes that were found last, and have not been seen to end since."""
        are_children = bool(self._workers) and all(map(_is_child, self._workers))
        self._ends_leave_zombies = are_children and self._prints_errors and under_the_launcher()
        """Not so for a function, which returns before its process ends; nor in a program that may reap children."""
        self._is_asking = self._is_stopping = self._is_killing = self._is_abandoned = False
        if self._workers and self._context is not None:
            self._context._close = self._close

    # --- how they do ---------------------------------------------------------------------------------------

    def look(self, ask_agent: Callable[[], Any], now: float, *, has_notice: bool = False) -> None:
        """Find out whether workers have ended. ``ask_agent`` is the agent's own check."""
        if now >= self._polled_at + ERROR_INTERVAL:
            self._polled_at = now
        elif self._is_unchanged():
            return
        self._poll(now, has_notice=has_notice)
        if self._orphans.is_due(now):
            self._reap(now)
        if self._is_stopping or self._failed or self._result is not None or self._has_heirs:
            return
        self._is_asking = True
        try:
            result = ask_agent()
        finally:
            self._is_asking = False
        if result.state != WorkerState.HEALTHY or self._ends_leave_zombies:
            self._poll(now, has_notice=has_notice)  # one may have ended just now, and the agent has reaped it
        if result.state != WorkerState.HEALTHY:
            self._result = None if self._failed or self._has_heirs else result

    @property
    def knows_processes(self) -> bool:
        """False for an agent that does not start processes as torch's does."""
        return bool(self._workers)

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
        """Whether a worker has ended after SIGTERM: by the signal, or by its handler with any status."""
        ended = self._failed or (self._workers if self.work is Work.FINISHED else ())
        return any(worker.status in _BY_SIGTERM or worker.sampler.signs.got_sigterm for worker in ended)

    @property
    def are_unaware(self) -> bool:
        """Whether the workers ask for notices, and none has got one or has saved for one."""
        signs = [worker.sampler.signs for worker in self._workers]
        asks = any(each.asks_for_notices for each in signs)
        return asks and not any(each.got_notice or each.saved > NEVER for each in signs)

    def fail_terminated(self) -> None:
        """All have exited with 0. Count those as failed that had got SIGTERM before."""
        for worker in self._workers:
            if worker.sampler.signs.got_sigterm:
                self._fail(worker)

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
        return RunResult(state=WorkerState.FAILED, failures={one.sampler.rank: _for_torch(one) for one in first})

    @property
    def _has_heirs(self) -> bool:
        """torch would take the end of a wrapper for that of its worker."""
        return any(worker.heir for worker in self._workers)

    def _is_unchanged(self) -> bool:
        """Whether all workers still run well. This takes one system call, and a poll takes two for each worker."""
        if not self._ends_leave_zombies or self._is_stopping or may_have_zombie():
            return False
        return not any(w.status is not None or w.heir or may_hang_at_exit(w.sampler.signs) for w in self._workers)

    def _poll(self, now: float, *, has_notice: bool) -> None:
        connections = Connections()
        for worker in self._workers:
            while (
                worker.status is None and (status := _reap(worker.heir) if worker.heir else worker.poll()) is not None
            ):
                self._note_end(worker, status, now, has_notice=has_notice)
            if self._is_stopping or worker.failure is not None:
                continue
            if worker.status is None:
                worker.sampler.look_for_error(worker.error_file, now, connections)
                _report_recorded_error(worker, now)
            # The others may wait for it for ever. If all have ended, the supervisor judges them together.
            is_missed = worker.status == 0 and worker.sampler.signs.got_sigterm and not has_notice and self.has_workers
            if worker.status or is_missed or (worker.status is None and worker.sampler.hangs_at_exit(now)):
                self._fail(worker)

    def _note_end(self, worker: _Worker, status: int, now: float, *, has_notice: bool) -> None:
        """A worker has ended when its program has. It has succeeded only if its wrapper has too."""
        worker.sampler.look(now, Connections())
        status = status or worker.wrapper_status
        was_first = worker.heir is None
        worker.heir = None
        if not self._is_stopping:
            worker.family.look()
            self._looked_at = NEVER
            worker.heir = _find_heir(worker, status, has_notice=has_notice)

        if worker.heir is None:
            worker.status = status
            worker.sampler.note_exit(now)
            return
        worker.wrapper_status = status
        if was_first:
            text = "The wrapper of local rank %d has ended with status %d. Waiting for its program, process %d."
            logger.warning(text, worker.local_rank, status, worker.sampler.program or worker.heir)

    def _describe(self, worker: _Worker) -> WorkerFailure:
        return describe_failure(
            worker.sampler.rank,
            worker.status,
            worker.error_file,
            worker.stderr,
            lacked_memory=count_memory_kills() > self._memory_kills,
            records_exceptions=bool(worker.sampler.program),
        )

    def _fail(self, worker: _Worker) -> None:
        failure = worker.failure = self._describe(worker)
        self._failed.append(worker)
        how = "has failed, and does not end" if worker.status is None else "has failed"
        trace = "" if self._prints_errors else recorded(worker.error_file)[1].rstrip()
        text = "The worker of local rank %d (process %d) %s: %s.%s"
        logger.warning(text, worker.local_rank, worker.family.first, how, failure.text, trace and f"\n{trace}")
        if len(self._failed) == 1 and (full_folder := describe_full_folder(worker.error_file)):
            logger.warning("%s", full_folder)
        if failure.evidence is Evidence.ABORTED and not worker.stderr.is_readable:
            logger.info(
                "An abort counts as a host failure only if the launcher can read its error message. To allow that, "
                "pass --tee=2 to torchrun."
            )

    def _reap(self, now: float) -> None:
        running = [sampler for sampler in self._samplers.values() if not sampler.signs.has_exited]
        awaited = {pid for sampler in running for pid in (sampler.family.first, sampler.program)}
        awaited.update(worker.heir for worker in self._workers if worker.heir)
        self._orphans.reap(now, [worker.family for worker in self._workers], awaited)

    # --- stopping them -------------------------------------------------------------------------------------

    def look_at_processes(self, now: float) -> None:
        """Find out which processes live, and whether they save. This costs more than :meth:`look`."""
        is_due = now >= self._looked_at + saves.INTERVAL
        may_all_have_ended = self._is_stopping and self._forget_ended_processes()
        if not (is_due or may_all_have_ended):
            return

        self._looked_at, connections = now, Connections()
        for worker in self._find_processes():
            if self._is_killing:  # one may have forked just before SIGKILL
                worker.kill()
            else:
                worker.daemons.look(now, connections)
                worker.sampler.look_for_save(now, connections)
                worker.sampler.look(now, connections, closely=not self._is_stopping)
        self._reap(now)

    def _forget_ended_processes(self) -> bool:
        """Return whether all known ones have ended. This is called very often, and mostly reads one process."""
        while self._known and not processes.is_alive(self._known[-1]):
            self._known.pop()
        return not self._known

    @property
    def has_processes(self) -> bool:
        """Whether a process lived at the last :meth:`look_at_processes`."""
        return any(worker.family.attached for worker in self._workers)

    @property
    def orphaned_at(self) -> float:
        """When the last worker ended that has left one of these behind."""
        return max((signs.ended for signs in self._orphaned), default=NEVER)

    def wrote_at(self, now: float, *, have_hung: bool = False) -> float:
        """Return when a worker that lives, or a child of it, last saved. See :func:`last_saving`."""
        living = [worker for worker in self._workers if worker.status is None and worker.family.attached]
        return last_saving((worker.sampler.signs for worker in living), now, have_hung=have_hung)

    def orphans_wrote_at(self, now: float) -> float:
        """Return when a process last saved that has outlived its worker."""
        return last_saving(self._orphaned, now)

    @property
    def _orphaned(self) -> list[Signs]:
        """The signs of the workers that have ended, and have left processes behind."""
        ended = (worker for worker in self._workers if worker.status is not None)
        return [worker.sampler.signs for worker in ended if worker.family.attached]

    def terminate(self) -> None:
        """Send SIGTERM to all processes. From now on, the end of a worker is no failure."""
        self._is_stopping = True
        for worker in self._find_processes():
            worker.family.send(worker.family.attached, signal.SIGTERM, signal.SIGCONT)  # a stopped one would not act

    def kill(self) -> list[int]:
        """Send SIGKILL to the workers that have processes left. Return their ranks."""
        self._is_killing, left = True, self._find_processes()
        for worker in left:
            worker.kill()
            if spared := ", ".join(map(str, worker.daemons.saving)):
                text = "Local rank %d has detached processes that were saving, so they are not killed: %s."
                logger.warning(text, worker.local_rank, spared)
        return [worker.sampler.rank for worker in left]

    def abandon(self) -> list[int]:
        """Return the processes that SIGKILL has not ended, and keep torch from waiting for them."""
        self._is_abandoned = True
        return sorted(pid for worker in self._workers for pid in worker.family.attached)

    def release(self) -> None:
        """Give torch its routine back. Else a reference cycle keeps the round's files open until Python collects it."""
        if self._workers and self._context is not None:
            del self._context._close

    def _find_processes(self) -> list[_Worker]:
        """Return the workers that still have some."""
        children = processes.find_children()
        left = [worker for worker in self._workers if worker.status is None or worker.family.attached]
        for worker in left:
            worker.family.look(children)
        self._known = [pid for worker in left for pid in worker.family.attached]
        return [worker for worker in left if worker.family.attached]

    def _close(self, death_sig: signal.Signals, timeout: float = 30) -> None:
        """Takes the place of torch's routine, which signals and awaits only the processes that it has started.

        torch calls it in its check if a worker has ended, and when the launcher ends or gets a signal.
        """
        if self._is_abandoned or (self._is_asking and self.has_workers):
            return  # one may fail just now, and torch would then stop the others
        deadline, programs = time.monotonic() + timeout, []
        left = [] if self._is_asking or self.work is Work.FINISHED else self._find_processes()
        for worker in left:
            family, program = worker.family, worker.sampler.program
            programs += [(family, pid) for pid in ([program] if program else family.pythons())]
            if family.has_session:
                reached = family.first if family.first in family.living else None  # torch signals this group
                family.send([pid for pid in family.attached if family.members[pid].group != reached], death_sig)
        type(self._context)._close(self._context, death_sig=death_sig, timeout=timeout)
        self._is_stopping, needed_at = self._is_stopping or bool(left), time.monotonic()
        while left and (now := time.monotonic()) < min(deadline, needed_at + LEFTOVER_SECONDS):
            self.look_at_processes(now)
            left = [worker for worker in left if worker.family.attached]
            has_program = any(pid in family.living for family, pid in programs)
            needed_at = now if has_program else max(needed_at, self.wrote_at(now), self.orphans_wrote_at(now))
            time.sleep(0.02 if left else 0)
        if left and (ranks := self.kill()):
            logger.warning(
                "Killing the processes of rank %s: they are still running after the signal.", ", ".join(map(str, ranks))
            )


def failures_in(result: Any) -> list[WorkerFailure]:
    """Describe the failures in a ``RunResult`` of the agent. It lists the workers that it has stopped too."""
    if not result.failures:
        return [_STUCK] if result.state == WorkerState.UNHEALTHY else []
    own = {rank: one for rank, one in result.failures.items() if one.exitcode != -signal.SIGTERM} or result.failures
    return [describe_failure(rank, one.exitcode, one.error_file) for rank, one in own.items()]


def _report_recorded_error(worker: _Worker, now: float) -> None:
    signs = worker.sampler.signs
    if worker.is_reported or not NEVER < signs.recorded <= now - RECORDED_SECONDS:
        return
    worker.is_reported = True
    why = "It may be saving" if may_hang_at_exit(signs) else "It may have caught the exception"
    text = "The worker of local rank %d has recorded an exception in %s, and still runs. %s, so it is not stopped."
    logger.warning(text, worker.local_rank, worker.error_file, why)


def _find_heir(worker: _Worker, status: int, *, has_notice: bool) -> int | None:
    """A process of the worker has ended with this status. Return the one that stands for its program from now on."""
    family, signs, program = worker.family, worker.sampler.signs, worker.sampler.program
    if not program:  # at a notice, a Python that has outlived the signal may be saving
        program = min(family.pythons(), default=0) if has_notice and status in _BY_SIGTERM else 0
    elif not (status or has_notice or signs.got_sigterm or signs.has_joined or signs.stepped > NEVER):
        return None  # a script that has succeeded may leave a helper running
    return family.heir(program) if program != family.first else None


def _is_child(worker: _Worker) -> bool:
    first = worker.family.members.get(worker.family.first)
    return first is not None and first.parent == os.getpid()


def _reap(pid: int) -> int | None:
    """Return the exit status of a child; None while it runs."""
    try:
        ended, status = os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:  # the program that runs the agent has taken the status
        return 1
    return os.waitstatus_to_exitcode(status) if ended else None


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
    about = {"local_rank": worker.local_rank, "pid": worker.family.first, "exitcode": worker.status or 1}
    is_readable = any(recorded(worker.error_file))  # torch fails on half a file
    return ProcessFailure(**about, error_file=worker.error_file if is_readable else "")
