"""Reads from outside which jobs have nodes in a run."""

from __future__ import annotations

from rdzv_core.backend import CoordinationBackend
from rdzv_engine.machine.jobs import Job, job_of
from rdzv_engine.node.node_lists import readable_records
from rdzv_engine.wire import decode_register

FEW = 64
"""Before a first round, the records of more nodes are not read: each of them would read all."""


def read_jobs(backend: CoordinationBackend) -> list[Job]:
    """Return the job of the run's round, or those that wait for a first one. ``Job()`` stands for any job."""
    if not (count := backend.count()):
        return []
    held = backend.get_state()
    register = decode_register(held[0]) if held else None
    if register is not None and register.closed is None and register.round_id and register.lost < register.world:
        return [job_of(register)]
    if count > FEW or (roster := backend.roster()) is None:
        return [Job()]
    ended = register.life if register is not None and register.closed is not None else None
    staying = (record for record in readable_records(roster) if ended in (None, record.after))
    return [*{job_of(record): None for record in staying}]
