"""Finds out whether the programs of a worker are in a save that SIGTERM would cut off.

A save counts here only in the main thread of a program. Other threads and child processes write logs and caches all the
time, and would delay each restart. :mod:`~rdzv_launcher.proc.saves` counts those too, for workers that get time anyway.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable

from rdzv_launcher.proc import processes
from rdzv_launcher.proc.saves import FEW_DESCRIPTORS, MANY_BYTES
from rdzv_launcher.proc.writes import is_sending_file, read_written_bytes, written_files


class ProgramSaves:
    """Watches the main threads of one worker's programs."""

    def __init__(self) -> None:
        self.seen_saving_at = -math.inf
        """When a :meth:`look` last saw one of these threads save."""
        self._written: dict[int, int] = {}
        """By program: the bytes that its main thread had written when it last saved, or at the first look."""
        self._counts: deque[tuple[int, int]] = deque(maxlen=2)
        """The program and the bytes of the last two calls of :meth:`note_written_bytes`."""

    def note_written_bytes(self, pid: int) -> None:
        """Remember how much a program has written. Call this once a second while the worker runs."""
        self._counts.append((pid, _written_by_main_thread(pid)))

    def has_written_lately(self, pid: int) -> bool:
        """Whether a program has written much in the last one or two seconds; or ever, if it was not counted then."""
        before = 0
        if len(self._counts) == self._counts.maxlen:
            counted_pid, written = self._counts[0]
            before = written if counted_pid == pid else 0
        return _written_by_main_thread(pid) >= before + MANY_BYTES

    def look(self, programs: Iterable[int], now: float) -> None:
        """Bring :attr:`seen_saving_at` up to date."""
        for pid in programs:
            written = _written_by_main_thread(pid)
            before = self._written.setdefault(pid, written)

            has_written_much = written >= before + MANY_BYTES  # a log writes too little
            if has_written_much or is_sending_file(pid, thread=pid):
                self.seen_saving_at = now
                self._written[pid] = written


def _written_by_main_thread(pid: int) -> int:
    return max(read_written_bytes(f"{pid}/task/{pid}"))  # the main thread has the id of its process


def may_have_file_open(pid: int) -> bool:
    """Whether a process has a file open for writing, without append mode, or has too many descriptors to tell."""
    if processes.count_descriptors(pid) > FEW_DESCRIPTORS:
        return True
    return bool(written_files(pid, processes.open_files(pid)))


def is_busy(pid: int) -> bool:
    """Whether the main thread of a process runs or waits for a disk, as it does between the files of a save."""
    found = processes.stat(pid)
    return found is not None and found.state in "RD"
