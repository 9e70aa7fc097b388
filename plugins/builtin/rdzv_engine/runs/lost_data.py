"""The signs that a store has lost data. Nodes restore the register and their records, but not the history."""

from __future__ import annotations

from collections.abc import Sequence

from rdzv_core.backend import CoordinationBackend
from rdzv_core.events import Event, RoundCompleted, RoundDecided
from rdzv_engine.history.entries import JobStopped
from rdzv_engine.history.timekeeper import LONGEST_PAUSE
from rdzv_engine.machine.state.view import View
from rdzv_engine.runs.empty_roster import USUAL_TTL


def has_just_started(backend: CoordinationBackend) -> bool:
    """Whether the server has started so lately that the nodes of a live job may have yet to report back."""
    uptime = backend.uptime()
    return uptime is not None and uptime < USUAL_TTL


def has_lost_entries(backend: CoordinationBackend, view: View, events: Sequence[Event]) -> bool:
    """Whether the history has lost the start of the register's round.

    That the start is missing proves nothing: the round may only just have formed, or the backend may keep no history.
    """
    if not view.round:
        return False
    if any(isinstance(event, RoundDecided | RoundCompleted) and event.round == view.round for event in events):
        return False

    # A member writes a provisional stop only after the start of its round.
    if any(isinstance(event, JobStopped) and event.round == view.round for event in events):
        return True

    # Until the next such stop, the signs are a restart of the server, and a member that had to announce itself again.
    if not any(record.claim is not None for record in view.records):
        return False
    uptime = backend.uptime()
    return uptime is not None and uptime < USUAL_TTL + LONGEST_PAUSE
