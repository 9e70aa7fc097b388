"""Repeats SIGTERM for a program that may have missed it.

With ``leave_notice``, ``worker.notice()`` catches SIGTERM by faulthandler, which does nothing in a thread that Python
does not know. Linux may give the signal to such a thread, as when the end of a child has just woken it.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import NamedTuple

from rdzv_launcher.proc import processes
from rdzv_launcher.sampling.memory import SharedMemory
from rdzv_launcher.sampling.sampler import WorkerSampler
from rdzv_launcher.worker.notes import Note

REPEAT_SECONDS = 0.5
"""The time between the two signals. By then, the children that end at the first one have ended."""


class _Program(NamedTuple):
    rank: int
    pid: int
    started: int


def schedule_second_sigterm(memory: SharedMemory, samplers: Iterable[WorkerSampler]) -> None:
    """Call this just before SIGTERM is sent. Each program without a Python handler then gets one more, if it lives.

    There is only one repetition, because a native handler looks like ours, and gets each of them.
    """
    programs = []
    for sampler in samplers:
        is_running = sampler.program_pid in sampler.family.attached_pids
        # Ask before the first signal too: a handler may remove itself, and then save.
        if is_running and _lacks_python_handler(memory, sampler.rank):
            started = sampler.family.members[sampler.program_pid].start_ticks
            programs.append(_Program(sampler.rank, sampler.program_pid, started))

    if programs:
        _call_later(lambda: _repeat(memory, programs))


def _call_later(call: Callable[[], None]) -> None:
    """This needs a thread, because the main thread may be in torch's own wait for the workers."""
    timer = threading.Timer(REPEAT_SECONDS, call)
    timer.name = "rdzv-second-sigterm"
    timer.daemon = True
    with suppress(RuntimeError):  # no thread can be started. SIGKILL still ends a program that misses the signal
        timer.start()


def _repeat(memory: SharedMemory, programs: list[_Program]) -> None:
    for program in programs:
        if not _lacks_python_handler(memory, program.rank):
            continue  # it has set one meanwhile, which may have got the first signal

        # A native handler that has removed itself may be saving. The signal would now end the process.
        if processes.has_handler(program.pid, signal.SIGTERM):
            processes.send(program.pid, program.started, signal.SIGTERM)


def _lacks_python_handler(memory: SharedMemory, rank: int) -> bool:
    """Read the worker's note itself. The sampler's signs are not updated while torch waits for the workers."""
    _, numbers = memory.slots(rank)
    return bool(Note(*numbers).lacks_handler)
