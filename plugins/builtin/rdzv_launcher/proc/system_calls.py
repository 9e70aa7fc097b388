"""The system call in which a thread is blocked. Only this module knows the numbers of the calls."""

from __future__ import annotations

import os
import re
from enum import Enum, auto
from typing import NamedTuple

from rdzv_launcher.proc import processes


class Kind(Enum):
    """What a system call does."""

    WRITE = auto()
    """It writes to the descriptor in its first argument."""
    FLUSH = auto()
    """NFS and mounted buckets send a file in it."""
    OPEN = auto()
    """It opens a file, with the flags in its third argument."""
    WAIT_FOR_CHILD = auto()
    """It waits for a child, or for a signal such as SIGCHLD."""


_MACHINES = ("x86_64", "aarch64")
"""The processors whose numbers are known, in the order of the columns of ``_CALLS``."""

_CALLS: dict[str, tuple[Kind, int | None, int | None]] = {
    "write": (Kind.WRITE, 1, 64),
    "writev": (Kind.WRITE, 20, 66),
    "pwrite64": (Kind.WRITE, 18, 68),
    "pwritev": (Kind.WRITE, 296, 70),
    "pwritev2": (Kind.WRITE, 328, 287),
    "sendfile": (Kind.WRITE, 40, 71),
    "close": (Kind.FLUSH, 3, 57),
    "copy_file_range": (Kind.FLUSH, 326, 285),
    "fdatasync": (Kind.FLUSH, 75, 83),
    "fsync": (Kind.FLUSH, 74, 82),
    "msync": (Kind.FLUSH, 26, 227),
    "rename": (Kind.FLUSH, 82, None),
    "renameat": (Kind.FLUSH, 264, 38),
    "renameat2": (Kind.FLUSH, 316, 276),
    "sync": (Kind.FLUSH, 162, 81),
    "sync_file_range": (Kind.FLUSH, 277, 84),
    "syncfs": (Kind.FLUSH, 306, 267),
    "openat": (Kind.OPEN, 257, 56),
    "wait4": (Kind.WAIT_FOR_CHILD, 61, 260),
    "waitid": (Kind.WAIT_FOR_CHILD, 247, 95),
    "rt_sigsuspend": (Kind.WAIT_FOR_CHILD, 130, 133),
    "rt_sigtimedwait": (Kind.WAIT_FOR_CHILD, 128, 137),
}
"""The kind of each system call that matters to the launcher, and its number on each processor that has it."""

_WAITS_FOR_CHILD = re.compile(rb"do_wait|sigtimedwait|sigsuspend")
"""The functions of the kernel in which the calls of ``Kind.WAIT_FOR_CHILD`` sleep."""

_MACHINE = os.uname().machine

_started_by_refused_pid: dict[int, int] = {}
"""The processes whose calls the kernel has refused to show. The time of the start tells each from a later process."""


class Call(NamedTuple):
    """A system call in which a thread is blocked."""

    kind: Kind
    arguments: tuple[int, ...]


def parse_call(text: bytes, machine: str) -> Call | None:
    """Return the call in the text of ``/proc/PID/syscall``; None unless its number is known for this processor."""
    # The file has the number of the call, and then its arguments in hexadecimal.
    words = text.split()
    if len(words) < 2 or not words[0].isdigit():  # the thread runs, or is in no call
        return None
    if machine not in _MACHINES:
        return None

    number = int(words[0])
    column = _MACHINES.index(machine)
    for kind, *numbers in _CALLS.values():
        if numbers[column] == number:
            return Call(kind, arguments=tuple(int(word, 16) for word in words[1:]))
    return None


def read_call(pid: int, thread: int) -> Call | None:
    """Return the call in which a thread is blocked; None if it is of no known kind, or if the system does not tell."""
    # The file needs the right to trace the process, and Yama logs each refusal as an attempt to do so.
    if _was_refused(pid):
        return None

    try:
        with open(f"/proc/{pid}/task/{thread}/syscall", "rb", buffering=0) as file:
            return parse_call(file.readall(), _MACHINE)
    except PermissionError:
        if found := processes.stat(pid):
            _started_by_refused_pid[pid] = found.start_ticks
        return None
    except OSError:  # the thread has gone, or the launcher has no free file descriptor for a moment
        return None


def _was_refused(pid: int) -> bool:
    if pid not in _started_by_refused_pid:
        return False
    found = processes.stat(pid)
    return found is None or found.start_ticks == _started_by_refused_pid[pid]


def waits_for_child(pid: int) -> bool:
    """Return whether the main thread of a process waits for a child, as that of a shell or of ``timeout`` does."""
    # This file comes first, because it needs no right to trace the process.
    function = processes.read(f"{pid}/wchan")
    if function not in (b"0", b""):
        return _WAITS_FOR_CHILD.search(function) is not None

    # No kernel names a function for a process that runs. And a stopped process still shows the call that it has left.
    found = processes.stat(pid)
    is_asleep = found is not None and found.state == "S"
    if not is_asleep:
        return False

    # Some kernels, such as Debian 11's Linux 5.10 on x86_64, never name a function.
    call = read_call(pid, thread=pid)
    return call is not None and call.kind is Kind.WAIT_FOR_CHILD
