"""Gathers the evidence of which job a launcher belongs to, and finds the run of that job on a shared store.

``rdzv_engine/machine/jobs.py`` compares the evidence.
"""

from __future__ import annotations

import logging
import os
import re
import threading
import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from copy import copy
from typing import Any

from msgspec import structs

from rdzv_core.api import RendezvousParameters
from rdzv_core.errors import RendezvousConnectionError, RendezvousError
from rdzv_core.events import Event, RoundCompleted
from rdzv_core.options import OptionError
from rdzv_core.registry import rendezvous_handler_registry
from rdzv_core.runs import note_namesake
from rdzv_engine.for_launcher import (
    DynamicRendezvousHandler,
    Job,
    read_jobs,
    slurm,
)
from rdzv_launcher.launch.master import Master

logger = logging.getLogger("rdzv_core.torchrun")

STORE_PAUSE = 1.0
"""Seconds between two tries to look at a store that is away."""

_TIME_STAMP = re.compile(r"(?<![\d.])(20\d\d\D?[01]\d\D?[0-3]\d\D?[0-2]\d\D?[0-5]\d(\D?[0-5]\d)?|1[7-9]\d{8})(?!\d)")
"""A date with its time of day, or seconds since 1970: a replacement has a later one for the same work."""

DAY, MOST_NUMBERS = 86_400, 8


def typed_job(master: Master, scheduler: str, *, is_named: bool) -> Job:
    """Return what is known of a job under ``RDZV_OVERRIDE`` before torch has made its agent."""
    return Job(
        port=master.port,
        host=master.name,
        addresses=master.addresses,
        local=master.is_local,
        scheduler=scheduler and _checksum(scheduler),
        named=is_named,
    ).trimmed()


def complete_job(typed: Job, spec: Any, handler: DynamicRendezvousHandler, master: str, *, has_default_id: bool) -> Job:
    """Add the command of torch's ``WorkerSpec``. ``master`` is the typed one, if the run id may be shared.

    Older releases compare ``command`` and ``tag``, so these two must stay as they compute them.
    """
    program = spec.entrypoint if isinstance(spec.entrypoint, str) else spec.get_entrypoint_name()
    words = [os.getcwd(), program, *(a for a in spec.args if isinstance(a, str | int | float))]
    if handler.settings.max_nodes == 1:  # the nodes of a larger job may differ in this
        words.append(spec.local_world_size)
    command = _checksum([*words, master.rpartition(":")[2]] if master else words)
    step, tasks = slurm.read_step(os.environ)
    launch = "" if tasks < handler.settings.min_nodes else step if tasks > 1 else handler.node_id[-12:]
    tag = f"{command}/{f'{_checksum(master)}/' if master else launch}" if has_default_id else ""
    if not typed.port:
        return Job(command=command, tag=tag)
    name, arguments = spec.get_entrypoint_name(), [word for word in spec.args if isinstance(word, str)]
    if name.startswith("python") or name == "run_script_path":
        name = next((os.path.basename(word) for word in arguments if not word.startswith("-")), name)
    name = name.encode("ascii", "replace").decode()
    job = with_arguments(typed, arguments, time.time())
    return structs.replace(job, command=command, tag=tag, program=name).trimmed()


def with_arguments(job: Job, arguments: Sequence[str], now: float) -> Job:
    """Add what two starts of one command have in common. ``now`` is in seconds since 1970."""
    stamps = [found[0] for word in arguments for found in _TIME_STAMP.finditer(word)]
    numbers = [int(stamp) for stamp in stamps if stamp.startswith("1")][:MOST_NUMBERS]
    return structs.replace(
        job,
        arguments=_checksum([_TIME_STAMP.sub("", word) for word in arguments]),
        numbers=",".join("" if _is_recent_time(number, now) else _checksum(number) for number in numbers),
    )


def _is_recent_time(number: int, now: float) -> bool:
    """A job may have waited in a queue for weeks. A round number is a count, also on the day when it is the time."""
    return now - 30 * DAY < number < now + DAY and number % 100_000 != 0


def find_run(parameters: RendezvousParameters, run_ids: Sequence[str], own: Job, same_runs: Sequence[str] = ()) -> str:
    """Return the run that this job has, or else the first of ``run_ids`` that no other job has.

    Two jobs that begin together may both find the first one free. The leader then gives it to one of them.
    ``same_runs`` count only if the job is there already.

    Raises:
        RendezvousError: The store refuses this node, or has not answered within ``connect_timeout``.
    """
    jobs = {run_id: _jobs_in(parameters, run_id, own) for run_id in run_ids}
    for run_id in set(same_runs) - set(run_ids):
        jobs[run_id] = _jobs_if_allowed(parameters, run_id, own)

    # For each run with nodes of this job: whether they would stay there.
    is_settled: dict[str, bool] = {}
    for run_id, found in jobs.items():
        if ours := [job for job in found if not own.needs_other_run_than(job)]:
            is_settled[run_id] = any(found[job] for job in ours)

    own_run = next((run_id for run_id in reversed(run_ids) if run_id in is_settled), None)
    if own_run is not None and own_run not in same_runs:
        return own_run
    if occupied := [run_id for run_id in same_runs if run_id in is_settled]:
        return next((run_id for run_id in occupied if is_settled[run_id]), occupied[0])
    return next((run_id for run_id in run_ids if not jobs[run_id]), run_ids[-1])


def tell_wanted_run(wanted: str, own: RendezvousParameters, keep: float, event: Event) -> None:
    """Take the events of a job that has not got the ``wanted`` id. Rank 0 notes there which run it has instead."""

    def note() -> None:
        with suppress(RendezvousError, ValueError), _looking_at(own, wanted) as handler:
            note_namesake(handler.backend, own.run_id, keep)

    if isinstance(event, RoundCompleted) and event.rank == 0:
        threading.Thread(target=note, name="rdzv-namesake", daemon=True).start()


@contextmanager
def _looking_at(own: RendezvousParameters, run_id: str) -> Iterator[DynamicRendezvousHandler]:
    """Open a run with the job's own options, and take no part in it."""
    parameters = copy(own)
    parameters.run_id, parameters.joins, parameters.config = run_id, False, {**own.config, "is_host": False}
    handler = rendezvous_handler_registry.create_handler(parameters)
    if not isinstance(handler, DynamicRendezvousHandler):
        raise OptionError([f"The backend '{own.backend}' does not use the protocol of rdzv-core."])
    with closing(handler.backend):
        yield handler


def _jobs_if_allowed(parameters: RendezvousParameters, run_id: str, own: Job) -> dict[Job, bool]:
    """The store may let this user see only the run that has the typed id."""
    try:
        return _jobs_in(parameters, run_id, own)
    except RendezvousConnectionError as error:
        if not error.permanent:
            raise
    return {}


def _jobs_in(parameters: RendezvousParameters, run_id: str, own: Job) -> dict[Job, bool]:
    """It waits for the store: a replacement that joined the wrong run could train beside its own job."""
    began, warn_at = time.monotonic(), 0.0
    with _looking_at(parameters, run_id) as handler:
        patience = handler.options["connect_timeout"]
        while True:
            try:
                return read_jobs(handler.backend, own)
            except RendezvousConnectionError as error:
                waited = time.monotonic() - began
                if error.permanent:
                    raise
                if waited > patience:
                    text = f"The {parameters.backend} backend has not answered within connect_timeout ({patience:g} s)"
                    raise RendezvousConnectionError(f"{text}; the last cause: {error.message}") from error
                if waited >= warn_at:
                    warn_at = waited + 60
                    text = "This node cannot reach the %s backend; retrying for %.0f s: %s"
                    logger.warning(text, parameters.backend, patience - waited, error.message)
            time.sleep(STORE_PAUSE)


def _checksum(value: object) -> str:
    return f"{zlib.crc32(ascii(value).encode()):08x}"
