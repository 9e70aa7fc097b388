"""Finds out from ``/proc`` whether a worker works although its main thread runs no Python code.

It may be in one long call, or wait for its threads or children. Threads that log or measure go on while a worker hangs,
so small amounts count only for the main thread.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from rdzv_core.torchrun.proc import processes

BYTES, FAULTS, CPU = 8 * 1024, 128, 0.1
"""Work is at least so much in each second: bytes read or written, page faults, or seconds of CPU time."""

BYTES_WHILE_PENDING = 1024 * 1024
"""A worker with a pending collective most likely waits, so it must show more."""

_STATE, _FAULTS, _OWN_TICKS, _ALL_TICKS = 0, (7, 9), slice(11, 13), slice(11, 15)
"""Places in :func:`processes.stat`."""


class Usage(NamedTuple):
    """What a process and all below it have used so far."""

    bytes: float = 0.0
    faults: float = 0.0
    """Reading a file that is mapped to memory shows only here."""
    cpu: float = 0.0
    """Without the threads that spin when they wait for a GPU: the main thread, and those of autograd."""
    main_bytes: int = 0
    disk_waits: int | None = None
    """If the main thread waits for a disk: how often it has waited."""
    runnable: frozenset[int] = frozenset()
    """The threads that run or want to, without those that spin. On a busy host they may get little CPU time."""


class Activity:
    """Judges the usage of one worker over time. A burst is work if it is as much as the rates give in ``window``."""

    def __init__(self, window: float) -> None:
        self._window = window
        self._last: tuple[Usage, float] | None = None
        self._excess = [0.0, 0.0, 0.0]
        """What it has used beyond each rate."""

    def shows_work(self, usage: Usage, now: float, *, is_pending: bool) -> bool:
        """Return whether it has worked since the last call."""
        (before, then), self._last = self._last or (usage, now), (usage, now)
        rates = (BYTES_WHILE_PENDING,) if is_pending else (BYTES, FAULTS, CPU)
        is_flushing = None not in (usage.disk_waits, before.disk_waits) and usage.disk_waits != before.disk_waits
        is_busy = usage.main_bytes != before.main_bytes or (now > then and bool(usage.runnable & before.runnable))
        works = is_flushing or (is_busy and not is_pending)
        for kind, (rate, new, old) in enumerate(zip(rates, usage[:3], before[:3], strict=False)):
            self._excess[kind] = max(0.0, self._excess[kind] + new - old - rate * (now - then))
            if self._excess[kind] >= rate * self._window:
                self._excess[kind], works = 0.0, True
        return works


def read_usage(pid: int) -> Usage:
    """Return the usage of a worker."""
    family = processes.with_descendants([pid])
    stats = [stat for member in family if (stat := processes.stat(member))]
    ticks = sum(int(ticks) for stat in stats for ticks in stat[_ALL_TICKS])
    threads = {thread: stat for member in family for thread, stat in _threads(member)}
    spinning = [threads.pop(thread) for thread in list(threads) if thread == pid or _is_of_autograd(pid, thread)]
    ticks -= sum(int(ticks) for stat in spinning for ticks in stat[_OWN_TICKS])
    return Usage(
        bytes=sum(map(_bytes, family)),
        faults=sum(int(stat[place]) for stat in stats for place in _FAULTS),
        cpu=ticks / os.sysconf("SC_CLK_TCK"),
        main_bytes=_bytes(f"{pid}/task/{pid}"),
        disk_waits=processes.count_waits(pid) if processes.odd_state(pid) == processes.IN_KERNEL else None,
        runnable=frozenset(thread for thread, stat in threads.items() if stat[_STATE] == b"R"),
    )


def _threads(pid: int) -> list[tuple[int, list[bytes]]]:
    with suppress(OSError):
        names = os.listdir(f"/proc/{pid}/task")
        return [(int(name), stat) for name in names if (stat := processes.stat(f"{pid}/task/{name}"))]
    return []


def _is_of_autograd(pid: int, thread: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{pid}/task/{thread}/comm").read_bytes().startswith(b"pt_autograd")
    return False


def _bytes(process: int | str) -> int:
    return sum(processes.read_io(process, b"rchar", b"wchar"))
