"""Tells when workers that train on are between two saves.

:mod:`~rdzv_launcher.proc.saves` cannot tell that: it takes gloo's traffic and each line of a log for a save.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass

from rdzv_launcher.proc import processes
from rdzv_launcher.proc.main_thread_saves import ProgramSaves
from rdzv_launcher.proc.saves import MANY_BYTES, UPLOAD_RATIO
from rdzv_launcher.proc.traffic import Bytes, Connections, Traffic
from rdzv_launcher.proc.writes import is_sending_file, written_files

LONGEST_SECONDS = 300.0
"""The most time that a save gets."""

GAP_SECONDS = 1.5
"""A save is over when it has shown no sign for so long."""

PAUSE_SECONDS = 10.0
"""After a large write, a save may pause for so long, as when a script gathers its optimizer's state between two files.
It counts from the first pause, or a job that saves every few seconds would train on."""

BRIEF_SECONDS = 5.0
"""For so long, written bytes show a save although no file was seen open. Later they do not: a job that saves after
each step would train on."""

STALL_SECONDS = 30.0
"""An open file that has not grown for so long belongs to no save."""


@dataclass(slots=True, kw_only=True)
class _OpenFile:
    position: int
    """The position in the file when it last grew by ``MANY_BYTES``, or when it was first seen."""
    grew_at: float | None
    """That moment. None if the file was open at the first look and has not grown since, because it may be a log."""


class RunningSave:
    """Watches the processes of all workers of a node, from ``now`` on. They may have written much just before."""

    def __init__(self, now: float, *, has_written: bool = False) -> None:
        self._began_at = now
        self._has_written = has_written
        self._first_pause_at = math.inf
        self._seen_at = now
        self._is_first_look = True
        self._files: dict[tuple[int, str], _OpenFile] = {}
        """By process and path."""
        self._main_threads = ProgramSaves()
        self._traffic = Traffic()
        self._carried = Bytes()
        """Since the traffic was last enough to be judged."""

    def is_over(self, now: float) -> bool:
        """Whether the save has ended, or has had its time. That is also true if there was none."""
        if now >= self._began_at + LONGEST_SECONDS:
            return True
        may_go_on = self._has_written and now < self._first_pause_at + PAUSE_SECONDS
        return not may_go_on and now >= self._seen_at + GAP_SECONDS

    def look(self, pids: Collection[int], programs: Collection[int], now: float, connections: Connections) -> None:
        """Look for signs of a save in ``pids``. ``programs`` are those of them that may train."""
        signs = (
            self._look_at_files(pids, now),
            self._look_at_main_threads(programs, now),
            self._look_at_traffic(pids, connections),
        )
        self._is_first_look = False
        if any(signs):
            self.note_sign(now)
        elif self._has_written and now >= self._seen_at + GAP_SECONDS:  # a single look may miss a running save
            self._first_pause_at = min(self._first_pause_at, self._seen_at)

    def note_sign(self, now: float) -> None:
        """The save still runs."""
        self._seen_at = now

    def _look_at_files(self, pids: Collection[int], now: float) -> bool:
        """Return whether a file is open that is new or has grown much. Any thread or child may be writing it."""
        earlier = self._files
        self._files = {}
        for pid in pids:
            for file in written_files(pid, processes.open_files(pid)).values():
                known = earlier.get((pid, file.path))
                if known is None:
                    known = _OpenFile(position=file.position, grew_at=None if self._is_first_look else now)
                elif abs(file.position - known.position) >= MANY_BYTES:
                    known = _OpenFile(position=file.position, grew_at=now)
                    self._has_written = True
                self._files[pid, file.path] = known

        growth_times = (file.grew_at for file in self._files.values() if file.grew_at is not None)
        return any(now < grew_at + STALL_SECONDS for grew_at in growth_times)

    def _look_at_main_threads(self, programs: Collection[int], now: float) -> bool:
        """Return whether the main thread of a program waits for a file system, or has just written much."""
        if now >= self._began_at + BRIEF_SECONDS:
            return any(is_sending_file(pid, thread=pid) for pid in programs)

        self._main_threads.look(programs, now)
        is_saving = self._main_threads.seen_saving_at == now
        self._has_written = self._has_written or is_saving
        return is_saving

    def _look_at_traffic(self, pids: Collection[int], connections: Connections) -> bool:
        """Return whether the processes upload. In collectives, they receive about as much as they send."""
        for carried in self._traffic.look(pids, connections).values():
            self._carried = self._carried.plus(carried)

        sent, received = self._carried
        if sent + received < MANY_BYTES:
            return False
        self._carried = Bytes()
        return sent >= UPLOAD_RATIO * received
