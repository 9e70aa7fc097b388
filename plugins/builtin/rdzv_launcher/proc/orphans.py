"""Makes the launcher the parent of its workers' orphans, and reaps them.

So a process whose parent has died can still be found without a search of the host, and its exit status is not lost.
"""

from __future__ import annotations

import ctypes
import math
import os
from collections.abc import Collection, Container, Iterable
from contextlib import suppress

from rdzv_launcher.proc import processes
from rdzv_launcher.proc.family import Family

INTERVAL = 1.0
"""Seconds between two looks for zombies."""

UNCLAIMED_SECONDS = 10.0
"""torchrun and our plugins ask for the status of their own children within seconds. So an older zombie is an orphan."""

_SET_SUBREAPER, _GET_SUBREAPER = 36, 37


class Orphans:
    """Adopts orphans until :meth:`close`.

    Args:
        owns_process: This process is torchrun. Any other program may ask for the status of its children at any time.
    """

    def __init__(self, *, owns_process: bool) -> None:
        self._owns_process = owns_process
        self._looked_at = -math.inf
        self._zombies: dict[tuple[int, int], float] = {}
        """By id and start: since when a child that may not be an orphan has been a zombie."""
        adopted = ctypes.c_int()
        _prctl(_GET_SUBREAPER, ctypes.addressof(adopted))
        self._adopted_before = adopted.value
        _prctl(_SET_SUBREAPER, 1)

    def is_due(self, now: float) -> bool:
        """Whether it is time to call :meth:`reap` while the workers run."""
        return now >= self._looked_at + INTERVAL

    def reap(self, now: float, families: Iterable[Family], awaited: Container[int]) -> None:
        """Reap the orphans that have ended. The statuses of the ``awaited`` processes are for somebody else."""
        self._looked_at, before, self._zombies = now, self._zombies, {}
        if not may_have_zombie():
            return
        of_workers = _descendants(families)
        for pid in processes.find_children()(os.getpid()):
            if pid in awaited or (found := processes.stat(pid)) is None or found.is_alive:
                continue
            since = self._zombies[pid, found.started] = before.get((pid, found.started), now)
            # A child that this process has started itself is in its session, or leads a new one.
            is_orphan = found.session not in (os.getsid(0), pid) or (pid, found.started) in of_workers
            if is_orphan or (self._owns_process and now >= since + UNCLAIMED_SECONDS):
                with suppress(ChildProcessError):
                    os.waitpid(pid, os.WNOHANG)

    def close(self) -> None:
        """Adopt no more, unless this process did so before."""
        _prctl(_SET_SUBREAPER, self._adopted_before)


def _descendants(families: Iterable[Family]) -> Collection[tuple[int, int]]:
    return {(pid, stat.started) for family in families for pid, stat in family.members.items() if pid != family.first}


def may_have_zombie() -> bool:
    """Return False if this process has children, and none has ended. It takes no status away."""
    with suppress(ChildProcessError, AttributeError):
        return os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    return True


def _prctl(option: int, argument: int) -> None:
    with suppress(AttributeError):  # only Linux has it
        ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (argument, 0, 0, 0)))
