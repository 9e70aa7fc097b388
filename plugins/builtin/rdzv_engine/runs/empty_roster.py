"""Tells a job whose nodes are lost from one whose records have only expired during an outage of the store.

Both have an empty roster, and a reader may have come too late to see the outage. So the reader does what a leader does
(rule 3): before it believes that nodes are lost, it gives them time to report back to a store that answers.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Sequence
from itertools import takewhile
from time import monotonic, sleep

from rdzv_core.backend import CoordinationBackend
from rdzv_core.events import Event, RoundDecided
from rdzv_core.text import read_time
from rdzv_engine.history.entries import JobStopped
from rdzv_engine.machine.state.view import View

REPORT_SECONDS = 5.0
"""Seconds within which the first node reaches a store that answers again. A node retries within a second, but if its
packets were dropped, TCP may pause for four more."""

LONGEST_WAIT = 60.0
"""Seconds that a look may wait to tell whether the nodes of a silent run are dead."""

USUAL_TTL = 15.0
"""For a run whose register has expired, and with it the run's own TTL."""

LONGEST_GAP = 4.0
"""Seconds between two answers that still count as unbroken contact. With the usual TTL, a record outlasts that gap."""

UPTIME_PRECISION = 1.0
"""Seconds. A server may report its uptime as a whole number."""

CHECK_INTERVAL = 0.25
"""Seconds between two checks whether a node is back."""


class StoreContact:
    """Remembers since when a store has answered a reader without a break. Thread-safe.

    Pass the same one to each :func:`look` at that store. The looks then wait for silent nodes only once.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._first_answer_at = -math.inf
        self._last_answer_at = -math.inf

    def note_answer(self) -> float:
        """Note that the store has just answered. Return for how many seconds it has done so without a break."""
        with self._lock:
            now = monotonic()
            if now > self._last_answer_at + LONGEST_GAP:
                self._first_answer_at = now
            self._last_answer_at = now
            return now - self._first_answer_at


def may_nodes_return(view: View, events: Sequence[Event], now: float) -> bool:
    """Whether the nodes of a run that has neither records nor an end may still be alive."""
    last_stop = _last_stop(events)
    if last_stop is not None and last_stop.leave_kind:
        return False  # a node that had stayed would have written a later entry

    register = view.register
    if register is not None:
        are_all_counted_lost = register.announced_lost_count >= register.member_count
        have_all_withdrawn = bool(view.absent_ids) and view.withdrawn_ids.issuperset(view.absent_ids)
        return not are_all_counted_lost and not have_all_withdrawn

    # The register lasts for as long as nodes bear an outage. It expires sooner if the store restarts from an old
    # snapshot, so allow the same time again for the snapshot's age.
    keep = max((event.keep for event in events if isinstance(event, RoundDecided)), default=0.0)
    return now < _last_entry_at(events) + 2 * keep


def may_be_from_snapshot(view: View, events: Sequence[Event], uptime: float | None, now: float) -> bool:
    """Whether the server has just started, and the run's data is older than that start.

    A snapshot may have any age. So its data does not show that the job has no nodes now, however it seems to end.
    """
    if uptime is None or uptime >= _ttl_of(view):
        return False
    started_at = now - uptime - UPTIME_PRECISION
    return _last_entry_at(events) < started_at


def _ttl_of(view: View) -> float:
    return USUAL_TTL if view.register is None else view.register.rules.ttl


def _last_entry_at(events: Sequence[Event]) -> float:
    return max((read_time(event.at) or 0.0 for event in events), default=0.0)


def _last_stop(events: Sequence[Event]) -> JobStopped | None:
    """Return the latest provisional stop of the last round, if it has one."""
    of_last_round = takewhile(lambda event: not isinstance(event, RoundDecided), reversed(events))
    stops = [event for event in of_last_round if isinstance(event, JobStopped)]
    return max(stops, key=lambda stop: stop.at, default=None)


def await_first_node(backend: CoordinationBackend, view: View, contact: StoreContact) -> bool:
    """Wait until a node has a record again, or all have had the time for that. Return whether one is back.

    The nodes get ``REPORT_SECONDS`` of this reader's contact with the store, and a whole TTL from the store's start.

    Raises:
        RendezvousConnectionError: The store has failed again, so the fate of the nodes is unknown.
    """
    ttl = _ttl_of(view)
    needed_contact = min(ttl, REPORT_SECONDS)

    uptime = backend.uptime()
    began = monotonic()
    ttl_ends_at = began if uptime is None else began + ttl - uptime

    while True:
        # Take the time before the read: only a roster that was read after the wait shows that the nodes are lost.
        has_waited = contact.note_answer() >= needed_contact and monotonic() >= ttl_ends_at
        is_last_read = has_waited or monotonic() >= began + LONGEST_WAIT

        roster = backend.roster()
        if roster is not None and roster.records:
            return True
        if is_last_read:
            return False
        sleep(CHECK_INTERVAL)
