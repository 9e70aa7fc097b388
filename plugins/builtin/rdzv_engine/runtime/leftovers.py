"""Warns if an older launcher on this host has the same ``--node-rank``. An earlier attempt may have left it."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousError
from rdzv_core.events import Event, JobDiffers, NodeSpare, RankAssigned, RoundAwaited
from rdzv_engine.machine.state.record import NODE_RANK_ATTRIBUTE, Record
from rdzv_engine.node.base.node_lists import readable_records

MOST_NODES = 64
"""The records of a larger run are not read: each node would read all."""


class Leftovers:
    """Takes the events of one node, and checks the roster once, when the store has the node's record.

    Args:
        backend: That of the run.
        identity: Returns the node's record.
        emit: Emits an event of the node.
    """

    def __init__(self, backend: CoordinationBackend, identity: Callable[[], Record], emit: Callable[..., None]) -> None:
        self._backend = backend
        self._identity = identity
        self._emit = emit
        self._has_checked = False

    def __call__(self, event: Event) -> None:
        """At the first event which shows that the store has this node's record, start the check."""
        if self._has_checked:
            return
        # The node waits for a round, waits while one runs without it, or has a rank.
        is_record_stored = isinstance(event, RoundAwaited | NodeSpare | RankAssigned)
        if not is_record_stored:
            return
        self._has_checked = True

        own = self._identity()
        has_node_rank = NODE_RANK_ATTRIBUTE in own.attrs
        is_multi_node = own.max_nodes > 1
        if has_node_rank and is_multi_node:
            # Use a thread, so that no round waits for the calls of the backend.
            threading.Thread(target=self._warn_of_leftover, args=(own,), name="rdzv-leftovers", daemon=True).start()

    def _warn_of_leftover(self, own: Record) -> None:
        roster = None
        with suppress(RendezvousError):  # only a warning is lost
            if self._backend.count() <= MOST_NODES:
                roster = self._backend.roster()
        if roster is None:
            return  # the run is too large, or cannot be read

        older = find_leftover(own, readable_records(roster))
        if older is None:
            return

        reason = (
            f"Two launchers on {own.addr} have the node rank {_typed_rank(own)}: process {own.pid}, and the older "
            f"process {older.pid}. Both may get a place, and keep another node out. If the older one is left from an "
            "earlier attempt, stop it"
        )
        # This event logs the reason as a warning. Its round and rank are 0 for a node that has no round yet.
        self._emit(JobDiffers, round=0, rank=0, reason=reason)


def find_leftover(own: Record, records: Iterable[Record]) -> Record | None:
    """Return a living launcher with the host and the rank of ``own`` that has come before it in ``records``."""
    for record in records:
        if record.node_id == own.node_id:
            break  # the rest came later, and only the newer of two launchers warns

        has_same_place = record.addr == own.addr and _typed_rank(record) == _typed_rank(own)
        if not has_same_place:
            continue
        if record.pid == own.pid:
            continue  # another node of this very process is no leftover

        # A launcher that has finished, or has given notice, is about to free its place.
        is_leaving = record.is_done or record.report.notice is not None
        if not is_leaving and _is_alive(record.pid):
            return record
    return None


def _typed_rank(record: Record) -> str | None:
    """Return the launcher's ``--node-rank``; None if it has typed none."""
    return record.attrs.get(NODE_RANK_ATTRIBUTE)


def _is_alive(pid: int) -> bool:
    """Whether the process exists. Its record proves nothing: that of a killed launcher stays for a TTL."""
    return os.path.exists(f"/proc/{pid}")
