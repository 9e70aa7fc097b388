"""Looks at child processes, and sends them signals."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Literal

STOPPED, IN_KERNEL = "stopped by a signal", "stuck in the kernel"
_ODD_STATES = {b"T": STOPPED, b"t": "stopped by a debugger", b"D": IN_KERNEL}

_STATE, _PARENT, _THREADS, _STARTED = 0, 1, 17, 19
"""Places in :func:`stat`."""


def odd_state(pid: int) -> str:
    """Say why a process cannot run; empty if it can, or if the system does not tell."""
    fields = stat(pid)
    return _ODD_STATES.get(fields[_STATE], "") if fields else ""


def is_alive(pid: int) -> bool:
    """Return whether a process still holds its memory and files. A zombie does while one of its threads is left."""
    fields = stat(pid)
    return bool(fields) and (fields[_STATE] != b"Z" or int(fields[_THREADS]) > 1)


def count_waits(pid: int) -> int | None:
    """Return how often the main thread has given up the CPU by itself; None if the system does not tell."""
    with suppress(OSError):
        if found := re.search(rb"^voluntary_ctxt_switches:\s*(\d+)", Path(f"/proc/{pid}/status").read_bytes(), re.M):
            return int(found[1])
    return None


def read_io(pid: int | str, *names: bytes) -> tuple[int, ...]:
    """Return these counters of ``/proc/PID/io``; zeros if the system does not tell."""
    with suppress(OSError, KeyError, ValueError):
        counters = dict(line.split(b":") for line in Path(f"/proc/{pid}/io").read_bytes().splitlines())
        return tuple(int(counters[name]) for name in names)
    return (0,) * len(names)


def waits_for(pid: int) -> Literal["child", "lock"] | None:
    """Say what the main thread waits for; None for anything else. A shell and ``timeout`` wait for a child."""
    with suppress(OSError):
        call = Path(f"/proc/{pid}/wchan").read_text()
        return "child" if re.search(r"do_wait|sigtimedwait|sigsuspend", call) else "lock" if "futex" in call else None
    return None


def by_session() -> dict[int, set[int]]:
    """Return all processes of this host, by the id of their session."""
    sessions: dict[int, set[int]] = {}
    for pid in _all():
        with suppress(OSError):
            sessions.setdefault(os.getsid(pid), set()).add(pid)
    return sessions


def with_descendants(pids: Iterable[int]) -> set[int]:
    """Return these processes, and all below them."""
    parents, family = {pid: int(fields[_PARENT]) for pid in _all() if (fields := stat(pid))}, set(pids)
    while children := {pid for pid, parent in parents.items() if parent in family} - family:
        family |= children
    return family


def started_at(pid: int) -> int | None:
    """Return what tells a process from a later one with the same id; None if there is none."""
    fields = stat(pid)
    return int(fields[_STARTED]) if fields else None


def send(pids: Iterable[int], *numbers: signal.Signals) -> None:
    """Send these signals to the processes that are still there."""
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            for number in numbers:
                os.kill(pid, number)


def kill(pid: int) -> None:
    """Kill a process, the session that it leads, and all below them."""
    send(with_descendants({pid, *by_session().get(pid, ())}), signal.SIGKILL)


def _all() -> list[int]:
    with suppress(OSError):
        return [int(name) for name in os.listdir("/proc") if name.isdecimal()]
    return []


def stat(pid: int | str) -> list[bytes]:
    """Return the fields of ``/proc/PID/stat`` after the name; empty if the process has gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2].split()
    except OSError:
        return []
