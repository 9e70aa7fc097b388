"""Finds out whether the programs of a worker are in a save that SIGTERM would cut off.

A save counts here only in the main thread of a program. Other threads and child processes write logs and caches all the
time, and would delay each restart. :mod:`~rdzv_launcher.proc.saves` counts those too, for workers that get time anyway.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from rdzv_launcher.proc import processes
from rdzv_launcher.proc.saves import FEW_DESCRIPTORS, MUCH
from rdzv_launcher.proc.writes import is_sending_file, read_written, written_files


class ProgramSaves:
    """Watches the main threads of one worker's programs, from its first :meth:`look` on."""

    def __init__(self) -> None:
        self.last = -math.inf
        """When one of these threads was last seen to save."""
        self._written: dict[int, int] = {}
        """By program: the bytes that its main thread had written when it last saved, or at the first look."""

    def look(self, programs: Iterable[int], now: float) -> None:
        """Bring :attr:`last` up to date."""
        for pid in programs:
            written = max(read_written(f"{pid}/task/{pid}"))  # the main thread has the id of its process
            before = self._written.setdefault(pid, written)

            has_written_much = written >= before + MUCH  # a log writes too little
            if has_written_much or is_sending_file(pid, thread=pid):
                self.last = now
                self._written[pid] = written


def may_have_file_open(pid: int) -> bool:
    """Whether a process has a file open for writing, without append mode, or has too many descriptors to tell."""
    if processes.count_descriptors(pid) > FEW_DESCRIPTORS:
        return True
    return bool(written_files(pid, processes.open_files(pid)))


def is_busy(pid: int) -> bool:
    """Whether the main thread of a process runs or waits for a disk, as it does between the files of a save."""
    found = processes.stat(pid)
    return found is not None and found.state in "RD"
