"""Lets the running workers have CPU and memory first.

A standby does not use ``nice``: without privileges, a process cannot take that back.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

NAME = b"rdzv-standby\n"
"""What ``ps`` and ``top`` call a standby."""

PAUSE_FACTOR = 4
"""For each second in which a standby has kept another process from its core, it pauses this many seconds.

Beside one busy worker, it then runs for 1 part of the time, is queued for 1, and pauses for 4. So it takes a sixth of
the core.
"""

_PROCESS = Path("/proc/self")


class LowPriority:
    """Lowers the priority of this process, as far as the system allows."""

    def __init__(self) -> None:
        self._ran = 0
        self._waited = 0
        """Nanoseconds on a core and in the queue for one, until the last pause."""
        self._name = _exchange(_PROCESS / "comm", NAME)
        self._oom_score = _exchange(_PROCESS / "oom_score_adj", b"1000")  # out of memory, the kernel kills it first
        self._is_batch = _change_policy(thread=0, old=os.SCHED_OTHER, new=os.SCHED_BATCH)  # 0 is the calling thread

    def next_pause(self) -> float:
        """Return how many seconds to pause, because this process has kept others from a core since the last call."""
        try:
            # The first two numbers are the nanoseconds on a core, and in the queue for one.
            ran, waited, _ = map(int, (_PROCESS / "schedstat").read_bytes().split())
        except OSError:
            return 0.0

        # Time in the queue shows that another process wanted the core. This process cannot have delayed that one for
        # longer than it has run itself, so the smaller of the two times counts.
        shared = min(ran - self._ran, waited - self._waited)
        self._ran = ran
        self._waited = waited
        return PAUSE_FACTOR * shared / 1e9  # from nanoseconds to seconds

    def restore(self) -> None:
        """Give this process back its scheduling policy, its name, and its score for the out-of-memory killer.

        Threads that imports have started have inherited the policy and the name, so restore theirs too.
        """
        _exchange(_PROCESS / "oom_score_adj", self._oom_score)
        for thread in (_PROCESS / "task").iterdir():
            if self._is_batch:
                _change_policy(int(thread.name), os.SCHED_BATCH, os.SCHED_OTHER)
            with suppress(OSError):  # the thread has ended
                if (thread / "comm").read_bytes() == NAME:  # a library may have named its thread
                    _exchange(thread / "comm", self._name)


def _exchange(setting: Path, value: bytes) -> bytes:
    """Write a file of /proc if that is allowed, and return what it held."""
    before = b""
    with suppress(OSError):
        before = setting.read_bytes()
        setting.write_bytes(value.strip())
    return before


def _change_policy(thread: int, old: int, new: int) -> bool:
    """Change the scheduling policy only if it is ``old``: any other was somebody's choice. Return whether it did."""
    with suppress(OSError):
        if os.sched_getscheduler(thread) == old:
            os.sched_setscheduler(thread, new, os.sched_param(0))
            return True
    return False
