"""The launcher's part in each worker. Programs import these functions from :mod:`rdzv_core.worker`."""

from __future__ import annotations

import os
import signal
import threading
from functools import cache, partial
from time import monotonic, sleep

from rdzv_launcher.worker import evidence, notes
from rdzv_launcher.worker.board import (
    AT,
    CALLS,
    FIRST,
    PAUSE,
    PID,
    RAISED,
    RECOUNTED,
    SAVED,
    STEP,
    WORK,
    Board,
    Notice,
    find_board,
)
from rdzv_launcher.worker.samples import find_samples
from rdzv_launcher.worker.sigterm import defer_sigterm, protect_loaders

__all__ = ["Notice", "notice", "progress", "saved"]

_SPREAD_SECONDS = 10.0
"""Seconds within which all launchers pass a notice on."""

_STOP_SECONDS = 330.0
"""Seconds after the deadline of a notice by which a living launcher has stopped its workers. Before a planned
restart, other workers may save for five more minutes."""


def progress(step: int | None = None, *, pause: float = 0.0, work: float = 0.0) -> None:
    """Report that this worker makes progress. Call it in every worker, once in each step.

    Args:
        step: The number of the step, best counted over the whole job. None keeps the last one.
        pause: Seconds that may pass until the next call, if that is more than ``stall_timeout`` or ``hang_timeout``.
            For a checkpoint or an evaluation.
        work: Seconds of this step in which the worker did not wait for others. It shows which node is slow.
    """
    slot = _slot()
    if slot is None:
        return
    slot[AT] = now = monotonic()  # first: the launcher must not see the end of a pause with the time of its start
    _note()[notes.PAUSED_UNTIL] = pause and now + pause
    slot[PAUSE] = pause
    if step is not None:
        if not 0 <= slot[STEP] <= step:
            slot[FIRST] = step if slot[STEP] < 0 else RECOUNTED
        slot[STEP] = step
    if not pause:
        slot[WORK] = work
        slot[CALLS] += 1.0


def _pause_steps(seconds: float) -> None:
    """For our callbacks: allow so many seconds until the next step. ``hang_timeout`` still applies meanwhile."""
    if (slot := _slot()) is not None:
        slot[AT] = monotonic()
        slot[PAUSE] = seconds


def _expect_steps() -> None:
    """For our callbacks: say that steps will be reported, so that ``stall_timeout`` does not limit the start."""
    if _slot() is not None:
        _note()[notes.HAS_CALLBACK] = 1.0


def notice() -> Notice | None:
    """Return the notice of a preemption or a planned restart, with its reason and deadline; None if there is none.

    The workers of a job may first see a notice in different steps. With ``leave_notice``, the first call starts a
    thread, which lets this worker survive a SIGTERM that is sent to all processes.
    """
    if _slot() is not None:  # a worker that only asks for notices offers its stacks too
        _note()[notes.ASKS] = 1.0
    board = _board()
    if board is None:
        return None
    defer_sigterm(board)
    if (given := board.notice()) is not None and _slot() is not None:
        _note()[notes.GOT_NOTICE] = 1.0
    return given


def _peek_notice() -> Notice | None:
    """For our callbacks: read the notice only to warn. The launcher does not learn that this worker has seen it."""
    board = _board()
    return None if board is None else board.notice()


def saved(*, wait: bool = False) -> None:
    """After a notice, report that this worker has saved. The job restarts when all workers have.

    Args:
        wait: Sleep until the launcher ends this process, so that no step runs twice. Use it only if all workers call
            this in the same step: the others would wait for this one in their next collective.
    """
    slot = _slot()
    if slot is None:
        return
    given = _await_notice() if wait else None
    if given is not None and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a trainer's handler only sets a flag for its next step
    slot[SAVED] = monotonic()
    while given is not None:
        sleep(given.seconds_left + _STOP_SECONDS)
        latest = notice()  # a hard notice may have replaced a soft one, and may end later
        given = latest if latest != given else None


def _await_notice() -> Notice | None:
    """A worker may hear of a notice from other workers before its own launcher has passed it on."""
    deadline = monotonic() + _SPREAD_SECONDS
    while (given := notice()) is None and monotonic() < deadline:
        sleep(0.01)
    return given


@cache
def _board() -> Board | None:
    return find_board()


@cache
def _note() -> memoryview[float]:
    note = notes.find_slot(int(os.environ["RANK"]))
    note[notes.IS_WRITTEN] = 1.0
    return note


def attach() -> None:
    """Find the launcher now, because a worker may fail or hang before its first call."""
    if _slot() is None:  # that may be from before this process became a worker
        _forget_launcher()
        if _slot() is None:
            _forget_launcher()  # it may still become one


@cache
def _slot() -> memoryview[float] | None:
    board, rank = _board(), os.environ.get("RANK", "")
    if board is None or not rank.isdecimal():
        return None
    slot, samples = board.slot(int(rank)), find_samples()
    evidence.record_sigterm(partial(_note_sigterm, slot, _note()))
    # A shell wrapper may start other Pythons too. The one that trains is the one that joins a process group.
    may_only_help = samples is not None and samples.request.enters_workers and not _is_first(samples.request.launcher)
    if not may_only_help and not os.path.exists(f"/proc/{slot[PID]:.0f}"):  # else this is a child of the worker
        _claim(slot)
    if samples is not None:
        from rdzv_launcher.worker import execs, watch  # not before: one imports ctypes

        if samples.request.enters_workers:
            execs.follow_execs(slot)
        watch.start(samples, int(rank), partial(_claim, slot))
    return slot


def _is_first(launcher: int) -> bool:
    """Whether the launcher has started this process itself. It is also the parent of the workers' orphans."""
    return os.getppid() == launcher and os.getsid(0) in (os.getpid(), os.getsid(launcher))


def _claim(slot: memoryview[float]) -> None:
    """Tell the launcher that this process is the one that trains."""
    if slot[PID] != os.getpid():
        slot[PAUSE] = max(slot[PAUSE], 0.0)  # a shell may have run another program before, which has raised
        slot[PID] = os.getpid()
        evidence.record_uncaught_exceptions(partial(_note_raised, slot))
        evidence.offer_stacks()


def _note_raised(slot: memoryview[float]) -> None:
    if slot[PID] == os.getpid():  # a fork has inherited the hook
        slot[PAUSE] = RAISED


def _note_sigterm(slot: memoryview[float], note: memoryview[float]) -> None:
    if slot[PID] == os.getpid():  # a pool ends its own processes with SIGTERM
        note[notes.GOT_SIGTERM] = 1.0


def _forget_launcher() -> None:
    _note.cache_clear()
    _board.cache_clear()
    _slot.cache_clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=protect_loaders)
    os.register_at_fork(after_in_child=_forget_launcher)  # a worker may be a fork of its launcher
