"""Reads processes from /proc."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

from rdzv_drill.probe import guesses


def descendants(ancestor: int) -> list[int]:
    """Return the living children of a process, their children and so on, parents first."""
    children = defaultdict(list)
    zombies = set()
    all_pids = [int(name) for name in os.listdir("/proc") if name.isdigit()]
    for pid in all_pids:
        # The file begins like "123 (python) S 1 ...", and the name may hold any character.
        _, _, after_name = _read(pid, "stat").rpartition(b")")
        fields = after_name.split()
        if not fields:  # the process has ended since the listing
            continue
        # In proc_pid_stat(5), these are the fields 3 (state), 4 (ppid) and 20 (num_threads).
        # ``fields[0]`` is field 3, because the pid and the name were cut off.
        state, parent, threads = fields[0], int(fields[1]), fields[17]
        children[parent].append(pid)
        # A process also shows as a zombie if only its main thread has ended. It is dead only if it has no other thread.
        if state == b"Z" and threads in (b"0", b"1"):
            zombies.add(pid)

    # Walk the tree breadth first, with ``found`` as the queue. Each pass appends the children of one process.
    # The loop later reaches those children too.
    found = children.pop(ancestor, [])
    for pid in found:
        found += children.pop(pid, [])
    return [pid for pid in found if pid not in zombies]


def has_torch(pid: int) -> bool:
    """Whether a process has imported torch."""
    return b"libtorch_python" in _read(pid, "maps")


def bytes_written(pid: int) -> int:
    """Return what a process has written so far; 0 if the kernel does not say."""
    words = _read(pid, "io").partition(b"wchar:")[2].split()
    return int(words[0]) if words else 0


def is_busy(thread: int) -> bool:
    """Whether a thread lives, and does not wait for its next task."""
    is_alive = bool(_read(thread, "cmdline"))
    return is_alive and not re.search(guesses.IDLE_THREAD, _read(thread, "wchan"))


def _read(pid: int, name: str) -> bytes:
    with suppress(OSError):  # it has ended meanwhile
        return Path(f"/proc/{pid}/{name}").read_bytes()
    return b""
