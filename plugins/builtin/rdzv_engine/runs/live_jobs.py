"""Reads from outside which jobs are in a run, whatever their run keys. It only helps to choose a run."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import replace

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousConnectionError, RendezvousError, RendezvousStateError
from rdzv_core.events import RoundDecided, RunClosed
from rdzv_core.text import read_time
from rdzv_engine.history.entries import JobStopped, decode_event
from rdzv_engine.machine.jobs import Job, job_of, read_job
from rdzv_engine.node.node_lists import readable_records
from rdzv_engine.runtime.signed import SignedBackend
from rdzv_engine.wire import decode_register, without_signature

FEW = 64
"""Before a first round, the records of more nodes are not read: each of them would read all."""

LONGEST_SUSPENSION = 7 * 86_400.0
"""Seconds after its last sign of life for which a job keeps its run. Its namesakes keep renewing the history."""

FIRST_MINOR_THAT_MOVES = 9
"""Since then, a node that waits for its first round also looks under the other spellings of its master."""


def read_jobs(backend: CoordinationBackend, own: Job) -> dict[Job, str]:
    """Return the job of the run's round, or those that wait for a first one. ``Job()`` stands for any job.

    Each has one of three states:

    * ``settled``: it has live nodes that stay in this run, because it has begun, or they are of an older release;
    * ``waiting``: its live nodes would move to another spelling of their master;
    * ``silent``: it has no records.

    A silent job counts too, because it may be suspended. It does not if it has the same scheduler job as
    ``own``: the scheduler has then requeued it.
    """
    with suppress(RendezvousStateError):  # a node that joins this run says what is wrong with it
        return _read_jobs(backend.unsigned if isinstance(backend, SignedBackend) else backend, own)
    return {}


def _read_jobs(backend: CoordinationBackend, own: Job) -> dict[Job, str]:
    held, jobs = backend.get_state(), []
    register = decode_register(without_signature(held[0])) if held else None
    if register is not None and register.closed is None and register.round_id and register.lost < register.world:
        jobs = [job_of(register)]
    count = backend.count()
    if count and jobs:
        return {jobs[0]: "settled"}
    if count > FEW:
        return {Job(): "waiting"}

    roster = backend.roster() if count else None
    if roster is None or not roster.records:  # a count may include nodes that have expired
        silent = jobs if held else _remembered_jobs(backend)
        return {job: "silent" for job in silent if not own.scheduler or job.scheduler != own.scheduler}

    entries = tuple(replace(entry, record=without_signature(entry.record)) for entry in roster.records)
    ended = register.life if register is not None and register.closed is not None else None
    records = [record for record in readable_records(replace(roster, records=entries)) if ended in (None, record.after)]
    has_older_node = any(record.minor < FIRST_MINOR_THAT_MOVES for record in records)
    return dict.fromkeys(map(job_of, records), "settled" if has_older_node else "waiting")


def _remembered_jobs(backend: CoordinationBackend) -> list[Job]:
    """The history outlasts the register. Return its last job, if that has neither ended nor left."""
    try:
        entries = backend.history()
    except RendezvousError as error:
        if isinstance(error, RendezvousConnectionError) and not error.permanent:
            raise
        return []  # a job also runs if it may not read the history
    events = (decode_event(without_signature(entry)) for entry in reversed(entries))
    last = next((event for event in events if isinstance(event, JobStopped | RoundDecided | RunClosed)), None)
    if isinstance(last, JobStopped) and last.origin and time.time() < (read_time(last.at) or 0) + LONGEST_SUSPENSION:
        return [read_job("", "", last.origin)]
    return []
