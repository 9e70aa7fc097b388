"""Gathers the evidence of which job a launcher belongs to.

``rdzv_engine/machine/jobs.py`` compares the evidence.
"""

from __future__ import annotations

import os
import re
import time
import zlib
from collections.abc import Sequence
from typing import Any

from msgspec import structs

from rdzv_engine.for_launcher import (
    DynamicRendezvousHandler,
    Job,
    slurm,
)
from rdzv_launcher.launch.master import Master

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


def _checksum(value: object) -> str:
    return f"{zlib.crc32(ascii(value).encode()):08x}"
