"""Keeps the launcher of another job out of a round, before any worker starts.

With ``RDZV_OVERRIDE``, several commands easily get one run id: the stages of a script, or two trainings in one Slurm
job. So the members of each round compare what was typed, in the round's store.
"""

from __future__ import annotations

import json
import logging
import os
import zlib
from typing import Any, NamedTuple

from rdzv_core.endpoint import is_loopback
from rdzv_core.errors import RendezvousStateError

logger = logging.getLogger(__name__)

FIRST, SETTLED, DIFFERS = "rdzv/launch/first", "rdzv/launch/settled", "rdzv/launch/differs/"
"""Keys: the launch of the first member to arrive, that of earlier rounds, and each field in which members differ."""


class Launch(NamedTuple):
    """What was typed on a node. An empty field fits any other."""

    host: str
    port: str
    program: str
    arguments: str
    """A checksum: they may hold a secret."""

    @classmethod
    def read(cls, master: str, spec: Any) -> Launch:
        """From the typed endpoint, and torch's ``WorkerSpec``. Node 0 may call itself ``localhost``."""
        host, _, port = master.lower().rpartition(":") if ":" in master else (master.lower(), "", "")
        name, words = spec.get_entrypoint_name(), [word for word in spec.args if isinstance(word, str)]
        if name.startswith("python") or name == "run_script_path":
            name = next((os.path.basename(word) for word in words if not word.startswith("-")), name)
        checksum = f"{zlib.crc32(ascii(words).encode()):08x}"
        return cls("" if host and is_loopback(host.strip("[]")) else host, port, name, checksum)

    def differs(self, other: Launch, field: str) -> bool:
        """Whether both know this field, and have different values."""
        ours, theirs = getattr(self, field), getattr(other, field)
        return bool(ours and theirs and ours != theirs)


class Strangers:
    """What one launcher knows of the job's launch. Nodes that began together may have different programs."""

    def __init__(self, own: Launch) -> None:
        self._own = self._first = self._seen = own
        self._settled: Launch | None = None

    def offer(self, store: Any) -> None:
        """Before this member arrives at the store of a round."""
        if self._settled is not None:
            store.set(SETTLED, json.dumps(self._settled))
        self._first = _read(store.compare_set(FIRST, "", json.dumps(self._own)))
        for field in ("program", "arguments"):
            if self._own.differs(self._first, field):
                store.set(DIFFERS + field, "yes")

    def learn(self, store: Any) -> None:
        """After all members have arrived."""
        if store.check([SETTLED]):
            self._seen = _read(store.get(SETTLED))
        else:
            varying = {field: "" for field in ("program", "arguments") if store.check([DIFFERS + field])}
            self._seen = self._first._replace(**varying)

    def check(self, run_id: str) -> None:
        """Before the workers of a round start.

        Raises:
            RendezvousStateError: This node is new, and belongs to another job.
        """
        if self._settled is not None:
            return
        own, job = self._own, self._seen
        if own.differs(job, "host") or own.differs(job, "port"):
            raise RendezvousStateError(
                f"Run '{run_id}' belongs to a command with the endpoint {_address(job)}, and this one has "
                f"{_address(own)}. If these are two jobs, give each its own RDZV_RUN_ID. If they are one, give all its "
                "nodes the same RDZV_RUN_ID."
            )
        if own.differs(job, "program"):
            raise RendezvousStateError(
                f"All members of run '{run_id}' run {job.program}, and this node would run {own.program} with them. "
                "If a script has several commands, give each its own RDZV_RUN_ID, and skip those that have finished."
            )
        if own.differs(job, "arguments"):
            logger.warning(
                "This node gives %s other arguments than all members of run '%s' so far. If it is another job or "
                "stage, stop it now, and give it its own RDZV_RUN_ID.",
                own.program,
                run_id,
            )
        self._settled = job


def _read(stored: bytes) -> Launch:
    """A later release may append fields."""
    return Launch(*json.loads(bytes(stored))[: len(Launch._fields)])


def _address(launch: Launch) -> str:
    return ":".join(filter(None, (launch.host or "localhost", launch.port)))
