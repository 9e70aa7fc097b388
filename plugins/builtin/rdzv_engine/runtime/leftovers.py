"""Warns a launcher of an older one on its host that has typed the same node rank. That may be a forgotten attempt."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousError
from rdzv_core.events import Event, JobDiffers, NodeSpare, RankAssigned, RoundAwaited
from rdzv_engine.machine.record import NODE_RANK_ATTRIBUTE, Record
from rdzv_engine.node.node_lists import readable_records

MOST_NODES = 64
"""The records of a larger run are not read: each node would read all."""


class Leftovers:
    """Takes the events of one node, and looks once, when the store has its record.

    Args:
        backend: That of the run.
        identity: Returns the node's record.
        tell: Emits an event of the node.
    """

    def __init__(self, backend: CoordinationBackend, identity: Callable[[], Record], tell: Callable[..., None]) -> None:
        self._backend = backend
        self._identity = identity
        self._tell = tell
        self._has_looked = False

    def __call__(self, event: Event) -> None:
        """Take an event."""
        if self._has_looked or not isinstance(event, RoundAwaited | NodeSpare | RankAssigned):
            return
        self._has_looked = True
        own = self._identity()
        if NODE_RANK_ATTRIBUTE in own.attrs and own.max_nodes > 1:
            threading.Thread(target=self._look, args=(own,), name="rdzv-leftovers", daemon=True).start()

    def _look(self, own: Record) -> None:
        roster = None
        with suppress(RendezvousError):
            roster = self._backend.roster() if self._backend.count() <= MOST_NODES else None
        if roster is None or (older := find_leftover(own, readable_records(roster))) is None:
            return
        reason = (
            f"Two launchers on {own.addr} have the node rank {_typed_rank(own)}: process {own.pid}, and the older "
            f"process {older.pid}. Both may get a place, and keep another node out. If the older one is left from an "
            "earlier attempt, stop it"
        )
        self._tell(JobDiffers, round=0, rank=0, reason=reason)


def find_leftover(own: Record, records: Iterable[Record]) -> Record | None:
    """Return a living launcher with the host and the rank of ``own`` that has come before it in ``records``."""
    for record in records:
        if record.node_id == own.node_id:
            break
        is_twin = record.addr == own.addr and _typed_rank(record) == _typed_rank(own) and record.pid != own.pid
        is_leaving = record.done or record.report.notice is not None
        if is_twin and not is_leaving and _is_alive(record.pid):
            return record
    return None


def _typed_rank(record: Record) -> str:
    """An older release has no attribute for it, but asks for that rank."""
    return record.attrs.get(NODE_RANK_ATTRIBUTE, str(record.rank_hint))


def _is_alive(pid: int) -> bool:
    """The record of a killed launcher stays for a TTL."""
    return os.path.exists(f"/proc/{pid}")
