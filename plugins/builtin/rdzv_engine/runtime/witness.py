"""Lets a spare learn from the history what its job has saved.

A spare reads the history twice: when it arrives, and when it gets rank 0. Threads make both calls, so no round waits.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable

from rdzv_core.api import SavedWork
from rdzv_core.backend import CoordinationBackend
from rdzv_core.events import Event
from rdzv_engine.history.entries import JobStopped, decode_event
from rdzv_engine.history.saves import find_witnessed_work, find_work_of_lost_job

logger = logging.getLogger("rdzv_core.dynamic")


class Witness:
    """Tells the entries that were written while this node was in the run from those of an earlier job.

    Args:
        backend: Keeps the history.
        closing: Is set when the node leaves.
        retry_pauses: Seconds between the tries of the first read.
    """

    def __init__(self, backend: CoordinationBackend, closing: threading.Event, retry_pauses: Iterable[float]) -> None:
        self._backend = backend
        self._closing = closing
        self._retry_pauses = retry_pauses
        self._has_arrived = False
        self._stops_at_arrival: frozenset[Event] | None = None
        """None until the first read has succeeded."""

    def arrive(self) -> None:
        """This node has become a spare. Only the first call counts."""
        if not self._has_arrived:
            self._has_arrived = True
            _start_thread(self._read_first)

    def recall(self, rounds: range, answer: Callable[[SavedWork | None], None]) -> None:
        """Call ``answer`` with what the job has saved in these rounds, or with None if that is unknown.

        Before round 1, those are the rounds of the job that this node has waited for.
        If the history must be read for that, another thread calls it later.
        """
        at_arrival = self._stops_at_arrival
        begins_new_job = rounds.stop == 1
        if at_arrival is None or not (rounds or begins_new_job):
            answer(None)
            return

        def read_and_answer() -> None:
            stored = self._read() or ()
            if begins_new_job:
                answer(find_work_of_lost_job(stored, at_arrival))
            else:
                answer(find_witnessed_work(stored, at_arrival, rounds))

        if not _start_thread(read_and_answer):
            answer(None)

    def _read_first(self) -> None:
        for pause in self._retry_pauses:
            events = self._read()
            if events is not None:
                self._stops_at_arrival = frozenset(event for event in events if isinstance(event, JobStopped))
                return
            is_closing = self._closing.wait(pause)
            if is_closing:
                return

    def _read(self) -> list[Event] | None:
        """Return None after any error, because the job does not depend on its history."""
        try:
            return [event for entry in self._backend.history() if (event := decode_event(entry))]
        except Exception as error:
            logger.debug("Could not read the run's history (%s).", type(error).__name__)
            return None


def _start_thread(target: Callable[[], None]) -> bool:
    """Return False if the system has no thread to give."""
    try:
        threading.Thread(target=target, name="rdzv-history-reader", daemon=True).start()
    except RuntimeError:
        return False
    return True
