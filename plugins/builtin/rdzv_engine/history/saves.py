"""What a job has saved, as the provisional stops of its rank 0 store it."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable
from dataclasses import replace
from datetime import UTC, datetime

from rdzv_core.api import SavedWork
from rdzv_core.errors import visible
from rdzv_core.events import Event, RoundCompleted, RoundDecided
from rdzv_core.text import read_time
from rdzv_engine.history.entries import JobStopped

LONGEST_HOST = 400
"""The most characters that readers take of ``saved_host``, which has a name and an address."""


def add_saved_work(stop: JobStopped, work: SavedWork) -> JobStopped:
    """Return the provisional stop with the fields of ``work``."""
    saved_at = ""
    if work.saved_at is not None:
        saved_at = f"{datetime.fromtimestamp(work.saved_at, UTC):%Y-%m-%d %H:%M:%S} UTC"

    return replace(
        stop,
        saved_step=work.step,
        saved_at=saved_at,
        saved_host=work.host,
        save_count=work.save_count,
        first_step=work.first_step,
        folder_checksum=work.folder_checksum,
        pattern_checksum=work.pattern_checksum,
    )


def find_last_save(stored: Iterable[Event], live_ids: Collection[str]) -> JobStopped | None:
    """For those who look at a run: return the last provisional stop with the saves of the latest job's rank 0."""
    last = None
    for event in stored:
        if isinstance(event, JobStopped) and _has_saves(event):
            last = event
        elif last is None:
            continue
        elif isinstance(event, RoundDecided) and last.node_id not in live_ids:
            last = None  # the entry of a node that has gone may be that of an earlier job
        elif isinstance(event, RoundCompleted) and event.node_id != last.node_id:
            last = None  # rank 0 has moved, and its new node may never report a save
    return last


def find_witnessed_work(stored: Iterable[Event], at_arrival: Collection[Event], rounds: range) -> SavedWork | None:
    """For a former spare: return what its job has last reported as saved in one of these ``rounds``.

    ``at_arrival`` are the events that the history had when the spare arrived. They do not count: their job may have
    been killed, and its checkpoints then removed on purpose.
    """
    last = None
    for event in stored:
        if isinstance(event, RoundDecided) and event.round == 1:
            last = None  # another job has begun under this run id
        elif isinstance(event, JobStopped) and event.round in rounds and event not in at_arrival:
            last = _read_saved_work(event) or last
    return last


def find_work_of_lost_job(stored: Iterable[Event], at_arrival: Collection[Event]) -> SavedWork | None:
    """For a former spare that begins a new job: return what the members that it has outlived have saved.

    A spare may begin a new job if its working directory differs from theirs. Return None if they have left in good
    order, because the user may have ended their job, and removed its checkpoints on purpose.
    """
    stops = [event for event in stored if isinstance(event, JobStopped) and event not in at_arrival]
    with_saves = [stop for stop in stops if _has_saves(stop)]  # the new job may have written a stop already
    if not with_saves or with_saves[-1].leave_kind or with_saves[-1].interrupted:
        return None
    return _read_saved_work(with_saves[-1])


def _read_saved_work(stop: JobStopped) -> SavedWork | None:
    if stop.saved_step is None or not _has_saves(stop):
        return None
    return SavedWork(
        folder_checksum=stop.folder_checksum,
        pattern_checksum=stop.pattern_checksum,
        first_step=stop.first_step,
        step=stop.saved_step,
        save_count=stop.save_count,
        saved_at=read_time(stop.saved_at),
        host=visible(stop.saved_host)[:LONGEST_HOST],
    )


def _has_saves(stop: JobStopped) -> bool:
    """A history may hold any value, and Prometheus would refuse all metrics for a huge number."""
    has_step = stop.saved_step is not None and 0 <= stop.saved_step <= sys.maxsize
    has_wrong_time = bool(stop.saved_at) and read_time(stop.saved_at) is None
    return has_step and not has_wrong_time
