"""Reads from outside which jobs are in a run, whatever their run keys. It only helps to choose a run.

The *register* is the one value of a run that all nodes share, and names the job of its latest round. Each node stores a
*record* about itself, which expires without keep-alives. The *history* lasts for days after both have expired.
"""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import replace

from rdzv_core.backend import CoordinationBackend, Roster
from rdzv_core.errors import RendezvousConnectionError, RendezvousError, RendezvousStateError
from rdzv_core.events import RoundDecided, RunClosed
from rdzv_core.text import read_time
from rdzv_engine.history.entries import JobStopped, decode_event
from rdzv_engine.machine.jobs import Job, job_of, read_job
from rdzv_engine.machine.register import Register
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
    state = backend.get_state()
    register = decode_register(without_signature(state[0])) if state else None
    job_of_round = _job_of_open_round(register)

    count = backend.count()
    if count and job_of_round is not None:
        return {job_of_round: "settled"}
    if count > FEW:
        return {Job(): "waiting"}

    roster = backend.roster() if count else None
    if roster is not None and roster.records:  # a count may include nodes that have expired
        return _waiting_jobs(roster, register)

    if register is None:
        silent_jobs = _remembered_jobs(backend)
    elif job_of_round is not None:
        silent_jobs = [job_of_round]
    else:
        return {}
    return {job: "silent" for job in silent_jobs if not _is_requeued(job, own)}


def _job_of_open_round(register: Register | None) -> Job | None:
    if register is None or register.closed is not None or not register.round_id:
        return None
    if register.lost >= register.world:
        return None  # a leader has found all its members dead
    return job_of(register)


def _is_requeued(silent_job: Job, own: Job) -> bool:
    return bool(own.scheduler) and silent_job.scheduler == own.scheduler


def _waiting_jobs(roster: Roster, register: Register | None) -> dict[Job, str]:
    """Return the jobs of the nodes that wait for a first round."""
    unsigned = tuple(replace(entry, record=without_signature(entry.record)) for entry in roster.records)
    records = list(readable_records(replace(roster, records=unsigned)))

    # The nodes of a job that has ended are about to leave. Those of the next job say that they come after it.
    if register is not None and register.closed is not None:
        records = [record for record in records if record.after == register.life]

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

    newest_first = (decode_event(without_signature(entry)) for entry in reversed(entries))
    last = next((event for event in newest_first if isinstance(event, JobStopped | RoundDecided | RunClosed)), None)

    # A member keeps writing a JobStopped in advance, with what it has typed. When it leaves, it drops that origin.
    if not isinstance(last, JobStopped) or not last.origin:
        return []
    alive_at = read_time(last.at) or 0
    if time.time() >= alive_at + LONGEST_SUSPENSION:
        return []
    return [read_job("", "", last.origin)]
