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

_PR_SET_CHILD_SUBREAPER = 36
_PR_GET_CHILD_SUBREAPER = 37


class Orphans:
    """Adopts orphans until :meth:`close`.

    Args:
        owns_process: This process is torchrun, so a zombie that nobody claims for long can be reaped. Any other
            program may ask for the status of its children at any time.
    """

    def __init__(self, *, owns_process: bool) -> None:
        self._owns_process = owns_process
        self._looked_at = -math.inf
        self._zombies: dict[tuple[int, int], float] = {}
        """By process id and start time: when a child that is not ``awaited`` was first seen as a zombie."""

        adopted = ctypes.c_int()
        _prctl(_PR_GET_CHILD_SUBREAPER, ctypes.addressof(adopted))
        self._adopted_before = adopted.value
        _prctl(_PR_SET_CHILD_SUBREAPER, 1)

    def is_due(self, now: float) -> bool:
        """Whether it is time to call :meth:`reap` while the workers run."""
        return now >= self._looked_at + INTERVAL

    def reap(self, now: float, families: Iterable[Family], awaited: Container[int]) -> None:
        """Reap the orphans that have ended. Leave the ``awaited`` processes: other code waits for their statuses."""
        self._looked_at = now
        earlier_zombies = self._zombies
        self._zombies = {}
        if not may_have_zombie():  # this cheap test avoids the search of /proc
            return

        descendants = _descendants(families)
        children_of = processes.find_children()
        for pid in children_of(os.getpid()):
            if pid in awaited:
                continue
            found = processes.stat(pid)
            if found is None or found.is_alive:
                continue  # only a zombie can be reaped

            identity = pid, found.start_ticks
            zombie_since = earlier_zombies.get(identity, now)
            self._zombies[identity] = zombie_since

            # Other code in this process may have started a child, and may still ask for its status. Such a child is in
            # our session or leads a new one, and does not come from a worker. Any other child is an orphan.
            is_in_our_session = found.session == os.getsid(0)
            leads_session = found.session == pid
            may_be_own_child = is_in_our_session or leads_session
            is_orphan = identity in descendants or not may_be_own_child
            is_unclaimed = self._owns_process and now >= zombie_since + UNCLAIMED_SECONDS
            if is_orphan or is_unclaimed:
                with suppress(ChildProcessError):
                    os.waitpid(pid, os.WNOHANG)

    def close(self) -> None:
        """Adopt no more, unless this process did so before."""
        # Never set the flag here: it may have come from another launcher in this process, which has closed since.
        if not self._adopted_before:
            _prctl(_PR_SET_CHILD_SUBREAPER, 0)


def _descendants(families: Iterable[Family]) -> Collection[tuple[int, int]]:
    """Return the id and the start of each process that a worker has started."""
    return {
        (pid, stat.start_ticks)
        for family in families
        for pid, stat in family.members.items()
        if pid != family.first_pid
    }


def may_have_zombie() -> bool:
    """Return False if this process has children, and none has ended. It takes no status away."""
    with suppress(ChildProcessError, AttributeError):  # it has no children, or this system has no waitid()
        return os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    return True


def _prctl(option: int, argument: int) -> None:
    with suppress(AttributeError):  # only Linux has it
        unused = ctypes.c_ulong(0)
        ctypes.CDLL(None).prctl(option, ctypes.c_ulong(argument), unused, unused, unused)
