"""The launcher's side of all the memory that it shares with the workers of one round.

Its parts are the board, the notes, the saves, the refusals and the samples. Each has a module in ``worker/``.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from contextlib import ExitStack, closing
from typing import Any

from rdzv_launcher.proc import processes
from rdzv_launcher.worker.board import LauncherBoard, Notice, Sigterm, Slot
from rdzv_launcher.worker.notes import LauncherNotes, Note, ResumeWarning
from rdzv_launcher.worker.refusal import LauncherRefusals, Refusal
from rdzv_launcher.worker.samples import LauncherSamples, Request, Sample
from rdzv_launcher.worker.saves_memory import LauncherSaves

logger = logging.getLogger("rdzv_core.torchrun")

LONGEST_PATIENCE = 10.0
"""The most seconds that a worker's counts of collectives stand still before it searches for a pending collective."""


def timeouts_of(options: Mapping[str, Any]) -> list[float]:
    """Return those of the two timeouts that are set to a time."""
    timeouts = options["hang_timeout"], options["stall_timeout"]
    return [seconds for seconds in timeouts if seconds and seconds != "auto"]


def _request_of(options: Mapping[str, Any]) -> Request:
    """Return what the launcher asks of the threads that take the samples."""
    half_timeouts = [seconds / 2 for seconds in timeouts_of(options)]
    return Request(
        patience=min([LONGEST_PATIENCE, *half_timeouts]),
        launcher=os.getpid(),
        enters_workers=bool(options["hang_timeout"]),
    )


class SharedMemory:
    """Creates the parts, which the workers that this process starts next will find.

    If the system has no shared memory to give, the workers run without it, and seem to report nothing.
    """

    def __init__(self, run_id: str, workers: int, options: Mapping[str, Any]) -> None:
        """Create the board for notices and steps, the notes for what does not fit there, the saves, and the samples.

        A worker's sample has its counts of collectives. That part is created only if a timeout needs it.
        """
        self._board: LauncherBoard | None = None
        self._notes: LauncherNotes | None = None
        self.saves: LauncherSaves | None = None
        self._refusals: LauncherRefusals | None = None
        self._samples: LauncherSamples | None = None
        self._open = ExitStack()

        try:
            self._board = self._open.enter_context(closing(LauncherBoard(run_id, workers)))
            # With leave_notice, a worker outlives SIGTERM if its launcher gets the signal too, so that it can save.
            self._board.sigterm = Sigterm.MAY_BE_NOTICE if options["leave_notice"] else Sigterm.ENDS
            self._notes = self._open.enter_context(closing(LauncherNotes(run_id, workers)))
            self.saves = self._open.enter_context(closing(LauncherSaves(run_id)))
            self._refusals = self._open.enter_context(closing(LauncherRefusals(run_id, workers)))
            if options["hang_timeout"] or options["stall_timeout"]:  # only these two timeouts need samples
                request = _request_of(options)
                self._samples = self._open.enter_context(closing(LauncherSamples(run_id, workers, request)))
        except OSError as error:
            logger.warning("Cannot share memory with the workers (%s): stalls and notices go unnoticed.", error)

        parts = [part for part in (self._board, self._notes) if part]  # after an error, some are missing
        self._all_slots = [part.slot(rank) for part in parts for rank in range(workers)]

    @property
    def notes_descriptor(self) -> int | None:
        """By this, the guard reads the notes, also after the launcher's death."""
        return self._notes.descriptor if self._notes else None

    def copy_slots(self) -> bytes:
        """Return the slots of all workers, to find out cheaply whether one has written."""
        return b"".join(self._all_slots)

    def slots(self, rank: int) -> tuple[Any, Any]:
        """Return the numbers of a worker's :class:`Slot` and :class:`Note`. They change when it writes."""
        slot = self._board.slot(rank) if self._board else Slot()
        note = self._notes.slot(rank) if self._notes else Note()
        return slot, note

    def read_sample(self, rank: int) -> Sample | None:
        """See :meth:`Samples.read`."""
        return self._samples.read(rank) if self._samples else None

    def read_refusal(self, rank: int) -> Refusal | None:
        """See :meth:`LauncherRefusals.read`."""
        return self._refusals.read(rank) if self._refusals else None

    def was_dropped_by(self, pid: int) -> bool:
        """Whether a process has open files, and this memory is not among them. ``exec`` closes it."""
        files = processes.open_files(pid).values()
        if not self._samples or not files:
            return False
        return self._samples.file_name not in files

    def read_warning(self) -> ResumeWarning | None:
        """See :meth:`LauncherNotes.read_warning`."""
        return self._notes.read_warning() if self._notes else None

    def post(self, notice: Notice) -> None:
        """Pass a notice on to the workers."""
        if self._board:
            self._board.post(notice)

    def explain_sigterm(self, *, is_notice: bool) -> None:
        """Tell the workers that got SIGTERM whether they may go on. Once they may not, that stays so."""
        if self._board and self._board.sigterm != Sigterm.ENDS:
            self._board.sigterm = Sigterm.IS_NOTICE if is_notice else Sigterm.ENDS

    def close(self) -> None:
        """Let no more workers find it. It can still be read."""
        self._open.close()
