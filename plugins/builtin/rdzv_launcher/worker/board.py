"""The board: the memory that a launcher shares with the workers of one round.

It begins with the notice, which the launcher writes. Then each worker has a slot, which only it writes. So nobody needs
a lock. The memory is a file without a name: nothing stays behind when a launcher is killed.
"""

from __future__ import annotations

import math
import mmap
import os
import tempfile
import time
from contextlib import suppress
from enum import IntEnum
from typing import NamedTuple

VARIABLE = "RDZV_WORKER_BOARD"
"""Tells the workers where the memory is, as ``PATH:INODE:RUN_ID``."""

PAUSE, AT, STEP, CALLS, WORK, SAVED, PID, FIRST = range(8)
"""The indexes in a slot; see :class:`Slot`."""

RAISED = -math.inf
"""Stands for the pause of a worker that ends with an uncaught exception."""

RECOUNTED = -2.0
"""Stands for the first step of a worker whose steps have gone down: it counts them anew, as in each epoch."""

# The layout, in bytes. The header has the deadline of the notice, its reason, and one byte for Sigterm. Slots follow.
_HEADER_SIZE = 1024
_REASON_OFFSET = 8
_SIGTERM_OFFSET = _HEADER_SIZE - 1
_SLOT_SIZE = 64
"""A slot fills a cache line, so that workers do not slow each other down."""


class Slot(NamedTuple):
    """What a worker has said last."""

    pause: float = 0.0
    """Seconds that it has announced until its next progress, or :data:`RAISED`."""
    at: float = 0.0
    """The ``time.monotonic()`` of its last progress; 0 before the first."""
    step: float = -1.0
    """Negative until it has said one."""
    calls: float = 0.0
    """How often it has progressed without announcing a pause."""
    work: float = 0.0
    """Seconds of its own work in the last step; 0 if it does not say."""
    saved: float = 0.0
    """The ``time.monotonic()`` at which it said that it has saved its work."""
    pid: float = 0.0
    """The process that writes: the launcher may only know a shell around it."""
    first: float = 0.0
    """The first step that it has said, or :data:`RECOUNTED`."""


class Notice(NamedTuple):
    """The workers of all nodes are stopped soon, because a node leaves or a restart is planned."""

    reason: str
    """Why the workers are stopped, for people."""
    deadline: float
    """When the time to save is over, as ``time.monotonic()``. A planned restart waits for a save that is running."""

    @property
    def seconds_left(self) -> float:
        """The time until the deadline; never negative."""
        return max(0.0, self.deadline - time.monotonic())


class Sigterm(IntEnum):
    """What SIGTERM means for a worker at present."""

    ENDS = 0
    MAY_BE_NOTICE = 1
    """It is a notice if the launcher gets the signal too."""
    IS_NOTICE = 2
    """The launcher has got it, and stops the workers later."""


class Board:
    """The shared memory."""

    def __init__(self, memory: mmap.mmap, name: str = "") -> None:
        self._name = name  # the value of the variable by which a worker has found it
        self._memory = memoryview(memory)
        self._deadline = self._memory[:_REASON_OFFSET].cast("d")

    @property
    def sigterm(self) -> int:
        """A value of :class:`Sigterm`. The launcher sets it."""
        return self._memory[_SIGTERM_OFFSET]

    @sigterm.setter
    def sigterm(self, meaning: int) -> None:
        self._memory[_SIGTERM_OFFSET] = meaning

    def is_abandoned(self) -> bool:
        """In a worker: whether the launcher's file is gone. Any other error says nothing about the launcher."""
        path, inode, _ = self._name.split(":", 2)
        try:
            return os.stat(path).st_ino != int(inode)
        except PermissionError:  # the kernel may hide the files of a zombie, but also those of another user
            return _is_zombie(process_folder=path.partition("/fd/")[0])
        except OSError as error:
            return isinstance(error, FileNotFoundError)

    def slot(self, rank: int) -> memoryview[float]:
        """The numbers of a worker. The ranks of one node are consecutive, so each gets another slot."""
        size_of_all_slots = len(self._memory) - _HEADER_SIZE
        start = _HEADER_SIZE + (rank * _SLOT_SIZE) % size_of_all_slots
        return self._memory[start : start + _SLOT_SIZE].cast("d")

    def read(self, rank: int) -> Slot:
        """Copy what a worker has said."""
        return Slot(*self.slot(rank)[: len(Slot._fields)])

    def notice(self) -> Notice | None:
        """Read the notice; None if there is none."""
        if not self._deadline[0]:
            return None
        padded = bytes(self._memory[_REASON_OFFSET:_SIGTERM_OFFSET])
        reason = padded.rstrip(b"\0").decode(errors="ignore")  # a long one may be cut inside a character
        return Notice(reason, self._deadline[0])

    def post(self, notice: Notice) -> None:
        """Write the notice. The deadline comes last: it shows that the reason is complete."""
        room = _SIGTERM_OFFSET - _REASON_OFFSET
        self._memory[_REASON_OFFSET:_SIGTERM_OFFSET] = notice.reason.encode()[:room].ljust(room, b"\0")
        self._deadline[0] = notice.deadline


class LauncherBoard(Board):
    """A new board, which the workers that this process starts next will find.

    Raises:
        OSError: The system has no shared memory to give.
    """

    def __init__(self, run_id: str, workers: int) -> None:
        self._descriptor = share_memory(VARIABLE, run_id, _HEADER_SIZE + workers * _SLOT_SIZE)
        super().__init__(mmap.mmap(self._descriptor, 0))
        for rank in range(workers):
            self.slot(rank)[STEP] = Slot().step  # the only default that is not 0

    def close(self) -> None:
        """Let no more workers find it. It can still be read."""
        os.environ.pop(VARIABLE, None)
        os.close(self._descriptor)


def find_board() -> Board | None:
    """Open the board of this worker's launcher; None if no living launcher of ours has started this process."""
    memory = find_memory(VARIABLE)
    return None if memory is None else Board(memory, os.environ[VARIABLE])


def share_memory(variable: str, run_id: str, size: int) -> int:
    """Return the descriptor of new memory, and name it in an environment variable for :func:`find_memory`."""
    descriptor = _open_nameless_file()
    os.write(descriptor, bytes(size))

    path = f"/proc/{os.getpid()}/fd/{descriptor}"
    inode = os.fstat(descriptor).st_ino
    os.environ[variable] = f"{path}:{inode}:{run_id}"
    return descriptor


def find_memory(variable: str) -> mmap.mmap | None:
    """Open the memory that this worker's launcher has named in a variable."""
    with suppress(KeyError, ValueError, OSError):
        path, inode, run_id = os.environ[variable].split(":", 2)
        # The variable is inherited: another launcher may be in between, or the path may be another file by now.
        if run_id == os.environ["TORCHELASTIC_RUN_ID"] and os.stat(path).st_ino == int(inode):
            with open(path, "r+b") as file:
                return mmap.mmap(file.fileno(), 0)
    return None


def _is_zombie(process_folder: str) -> bool:
    """Whether a process has died, and its parent has not collected it yet. It then has no command line."""
    with suppress(OSError), open(f"{process_folder}/cmdline", "rb") as file:
        return file.read(1) == b""
    return False


def _open_nameless_file() -> int:
    with suppress(AttributeError, OSError):  # not every build of Python has it, and not every sandbox allows it
        return os.memfd_create("rdzv-workers")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())
