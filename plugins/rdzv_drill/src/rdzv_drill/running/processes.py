"""Reads processes from /proc."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from contextlib import suppress
from pathlib import Path


def descendants(ancestor: int) -> list[int]:
    """Return the living processes below one, parents first."""
    children, zombies = defaultdict(list), set()
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        if fields := _read(pid, "stat").rpartition(b")")[2].split():
            children[int(fields[1])].append(pid)
            if fields[0] == b"Z" and fields[17] in (b"0", b"1"):  # with more threads, only the first has ended
                zombies.add(pid)
    found = children.pop(ancestor, [])
    for pid in found:
        found += children.pop(pid, [])
    return [pid for pid in found if pid not in zombies]


def has_torch(pid: int) -> bool:
    """Whether a process has imported torch."""
    return b"libtorch_python" in _read(pid, "maps")


def bytes_written(pid: int) -> int:
    """Return what a process has written so far; 0 if the kernel does not say."""
    return int((_read(pid, "io").partition(b"wchar:")[2].split() or [b"0"])[0])


def is_busy(thread: int) -> bool:
    """Whether a thread lives, and does not wait for its next task."""
    return bool(_read(thread, "cmdline")) and not re.search(rb"futex|poll|select|pipe|unix", _read(thread, "wchan"))


def _read(pid: int, name: str) -> bytes:
    with suppress(OSError):  # it has ended meanwhile
        return Path(f"/proc/{pid}/{name}").read_bytes()
    return b""
