"""The memory for what does not fit on the board, whose layout the workers of earlier releases rely on.

It begins with a warning of the callbacks. Then each worker has a slot of numbers, which only it writes.
"""

from __future__ import annotations

import json
import mmap
import os
from contextlib import suppress
from typing import NamedTuple

from rdzv_launcher.worker.board import find_memory, share_memory

VARIABLE = "RDZV_WORKER_REMARK"

IS_WRITTEN, PAUSED_UNTIL, GOT_SIGTERM, HAS_CALLBACK, ASKS, GOT_NOTICE = range(6)
"""The places in a slot; see :class:`Note`."""

_WARNING, _SLOT = 2048, 64
"""Sizes in bytes."""


class Note(NamedTuple):
    """The slot of one worker. Flags are 0 or 1."""

    is_written: float = 0.0
    """0 for a worker of an earlier release, which writes no slot."""
    paused_until: float = 0.0
    """The ``time.monotonic()`` at which the program's own pause ends. The board also has those of our callbacks."""
    got_sigterm: float = 0.0
    """A handler of the program has taken SIGTERM."""
    has_callback: float = 0.0
    """One of our callbacks will report the steps."""
    asks: float = 0.0
    """The program has asked whether there is a notice."""
    got_notice: float = 0.0
    """It has asked while there was one."""


class ResumeWarning(NamedTuple):
    """What a callback has found when it compared the training with its checkpoint."""

    text: str
    left_out: int = 0
    """About how many samples all resumes of this training have left out."""


def find_slot(rank: int) -> memoryview[float]:
    """In a worker: return its slot. If the launcher has none, nobody reads what is returned."""
    memory = find_memory(VARIABLE)
    if memory is None or len(memory) <= _WARNING:
        return memoryview(bytearray(_SLOT)).cast("d")
    return _slot(memory, rank)


def post(warning: ResumeWarning) -> None:
    """In a worker: leave a warning for the launcher, if there is one."""
    if (memory := find_memory(VARIABLE)) is not None:
        with memory:
            memory[:_WARNING] = json.dumps(warning).encode().ljust(_WARNING, b"\0")[:_WARNING]


class LauncherNotes:
    """New memory, which the workers that this process starts next will find.

    Raises:
        OSError: The system has no shared memory to give.
    """

    def __init__(self, run_id: str, workers: int) -> None:
        self._descriptor = share_memory(VARIABLE, run_id, _WARNING + workers * _SLOT)
        self._memory = mmap.mmap(self._descriptor, 0)

    def slot(self, rank: int) -> memoryview[float]:
        """The numbers of a worker, in the order of :class:`Note`."""
        return _slot(self._memory, rank)[: len(Note._fields)]

    def read_warning(self) -> ResumeWarning | None:
        """Return the last warning; None if there is none, or while a worker writes it."""
        if self._memory[0]:
            with suppress(ValueError, TypeError):
                text, left_out, *_ = json.loads(self._memory[:_WARNING].rstrip(b"\0"))
                return ResumeWarning(str(text), int(left_out))
        return None

    def close(self) -> None:
        """Let no more workers find it. It can still be read."""
        os.environ.pop(VARIABLE, None)
        os.close(self._descriptor)


def _slot(memory: mmap.mmap, rank: int) -> memoryview[float]:
    start = _WARNING + rank * _SLOT % (len(memory) - _WARNING)
    return memoryview(memory)[start : start + _SLOT].cast("d")
