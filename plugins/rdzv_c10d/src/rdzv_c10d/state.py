"""Reads and changes the :class:`RunState`, and tells by the clock of this process what in it has expired."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic
from typing import Any

from msgspec.structs import replace

from .connection import StoreConnection
from .keys import RunKeys
from .stores import check_size, compare_and_set, peek
from .values import RunState, first_seen, random_word


@dataclass(frozen=True, slots=True, kw_only=True)
class _Read:
    """The run's state as last read."""

    stored: bytes | None
    full: RunState
    """With what has expired."""
    valid: RunState
    """Without it."""


class StateCache:
    """The state of one run as this process knows it. Thread-safe."""

    def __init__(self, run_id: str, connection: StoreConnection) -> None:
        self._run_id = run_id
        self._keys = RunKeys(run_id)
        self._connection = connection
        self._lock = threading.Lock()
        self.last_read = _Read(stored=None, full=RunState(write_id=""), valid=RunState(write_id=""))
        self._seen: dict[str, tuple[str, float]] = {}  # the stamps of "lease" and "keep"
        self._silent_leader: tuple[str, str, float] | None = None

    def take_silent_leader(self) -> tuple[str, str, float] | None:
        """Return, once, the node whose lease has expired, its stamp, and since when it has had that stamp."""
        with self._lock:
            leader, self._silent_leader = self._silent_leader, None
        return leader

    def read(self, client: Any) -> _Read:
        """Read the state. One command."""
        began = monotonic()
        return self._note_state(peek(client, self._keys.state), began, monotonic())

    def update(self, client: Any, edit: Callable[[RunState], RunState | None]) -> RunState:
        """Change the run's state by compare-and-set; returns the result. ``edit`` returns None to change nothing.

        The first try assumes that the state is as last read, which saves a read. Only a fresh state is left unchanged.
        """
        with self._lock:
            read, now = self.last_read, monotonic()
            valid = self._without_expired(read.full, now, now)
        for attempt in self._connection.attempts():
            edited = edit(valid)
            if edited is not None:
                new = replace(edited, write_id=random_word()).encode()
                began = monotonic()
                before = read.full
                stored, written = compare_and_set(
                    client, self._keys.state, read.stored, check_size(new, f"The state of run {self._run_id!r}")
                )
                read = self._note_state(stored, began, began if written else monotonic())
                if written:
                    self._follow_up(client, before, read.full)
                    return read.valid
            elif attempt:
                break
            else:
                read = self.read(client)
            valid = read.valid
        return valid

    def remaining(self, what: str, lifetime: float) -> float:
        """Seconds until the lease expires, or what is kept."""
        return max(0.0, lifetime - (monotonic() - self._seen[what][1]))

    def remaining_keep(self, run: RunState) -> float:
        """Seconds until register and pages expire; 0 if they have no lifetime yet."""
        return 0.0 if run.keep is None else self.remaining("keep", run.keep)

    def _note_state(self, stored: bytes | None, began: float, ended: float) -> _Read:
        """Remember what a command between ``began`` and ``ended`` showed."""
        with self._lock:
            if stored is None:
                full = RunState(write_id="")
            elif stored == self.last_read.stored:
                full = self.last_read.full
            else:
                full = RunState.decode(stored, self._keys.state)
            self.last_read = _Read(stored=stored, full=full, valid=self._without_expired(full, began, ended))
            return self.last_read

    def _without_expired(self, run: RunState, began: float, ended: float) -> RunState:
        """Drop what had expired at ``began``. A stamp that is new was certainly seen at ``ended``."""
        if run.keep is not None and began - first_seen(self._seen, "keep", run.keep_stamp, ended) >= run.keep:
            run = run.without_content()
        lease = run.lease
        if lease is not None:
            since = first_seen(self._seen, "lease", lease.stamp, ended)
            if began - since >= lease.ttl:
                self._silent_leader = lease.owner, lease.stamp, since
                run = replace(run, lease=None)
        return run

    def _follow_up(self, client: Any, before: RunState, after: RunState) -> None:
        """Wake waiters, and delete pages that are no longer listed."""
        if after.changes != before.changes:
            # The key of the previous change too: its writer may have died before it wrote that.
            keys = [self._keys.change(before.changes), self._keys.change(after.changes)]
            client.multi_set(keys, [b"!", b"!"])
        for group, size in set(before.groups) - set(after.groups):
            if group not in dict(after.groups):
                for index in range(size):
                    client.delete_key(self._keys.page(group, index))
