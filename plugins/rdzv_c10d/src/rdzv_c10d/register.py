"""Reads and changes the :class:`RunState`, and tells by the clock of this process what in it has expired.

Nothing expires in a TCPStore. So each renewal writes a new stamp, and a value counts as expired when this process has
seen the same stamp for its whole lifetime.

Other nodes wait for the state to change. Each such change creates a key with its number, which wakes them.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic
from typing import Any

from msgspec.structs import replace

from .commands import check_size, compare_and_set, peek
from .connection import StoreConnection
from .keys import RunKeys
from .values import RunState, SilentLeader, first_seen, random_word


@dataclass(frozen=True, slots=True, kw_only=True)
class _Reading:
    """The run's state as last read."""

    stored: bytes | None
    full: RunState
    """All that is stored, even if it has expired."""
    valid: RunState
    """The same without an expired lease, and without an expired register and its pages."""


class StateCache:
    """The state of one run as this process knows it. Thread-safe."""

    def __init__(self, run_id: str, connection: StoreConnection) -> None:
        self._run_id = run_id
        self._keys = RunKeys(run_id)
        self._connection = connection
        self._lock = threading.Lock()
        unwritten = RunState(write_id="")  # the empty state of a run that nobody has written yet
        self.last_read = _Reading(stored=None, full=unwritten, valid=unwritten)
        # Each renewal writes a new stamp. This has (the latest stamp, the time when it was first seen) for "lease",
        # and for "keep", the lifetime of the register.
        self._stamps: dict[str, tuple[str, float]] = {}
        self._silent_leader: SilentLeader | None = None

    def take_silent_leader(self) -> SilentLeader | None:
        """Return, once, the node whose lease has expired."""
        with self._lock:
            leader, self._silent_leader = self._silent_leader, None
        return leader

    def read(self, client: Any) -> _Reading:
        """Read the state. One command."""
        began = monotonic()
        return self._note_state(peek(client, self._keys.state), began, monotonic())

    def update(self, client: Any, edit: Callable[[RunState], RunState | None]) -> RunState:
        """Change the run's state by compare-and-set; returns the result. ``edit`` returns None to change nothing.

        The first try assumes that the state is as last read, which saves a read. If another node has written since,
        ``edit`` is called again with the new state.
        """
        with self._lock:
            reading = self.last_read
            now = monotonic()
            # More may have expired since the last read. So judge the cached state as if it had been read just now.
            valid = self._without_expired(reading.full, began=now, ended=now)

        for attempt in self._connection.attempts():
            edited = edit(valid)
            if edited is not None:
                reading, written = self._try_write(client, reading, edited)
                if written:
                    return reading.valid
            elif attempt == 0:  # edit() wants no change, but it has seen only the cached state, which may be stale
                reading = self.read(client)
            else:  # edit() wants no change, and the state that it has seen is fresh from the store
                break
            valid = reading.valid
        return valid

    def _try_write(self, client: Any, before: _Reading, edited: RunState) -> tuple[_Reading, bool]:
        """Write ``edited`` by one compare-and-set, if the store still holds the state ``before``.

        Return what the store holds now, and whether this call wrote it. After a write, wake the nodes that wait for
        the change, and delete the pages that the state no longer lists.
        """
        # With a new id, no other node writes the same bytes. So the stored bytes show who has won.
        value = replace(edited, write_id=random_word()).encode()
        began = monotonic()
        check_size(value, f"The state of run {self._run_id!r}")
        stored, written = compare_and_set(client, self._keys.state, expected=before.stored, new=value)
        if not written:
            return self._note_state(stored, began, monotonic()), False

        # A new lease or lifetime counts from ``ended``. For our own write, pass the time before it was sent. The other
        # nodes see the write later, so a lease never ends for them while its owner still relies on it.
        after = self._note_state(stored, began, ended=began)
        self._wake_waiters(client, before.full, after.full)
        self._delete_unlisted_pages(client, before.full, after.full)
        return after, True

    def remaining(self, what: str, lifetime: float) -> float:
        """Seconds until ``what`` expires: ``lease``, or ``keep`` for register and pages."""
        _stamp, since = self._stamps[what]
        return max(0.0, lifetime - (monotonic() - since))

    def remaining_keep(self, run: RunState) -> float:
        """Seconds until register and pages expire; 0 if they have no lifetime yet."""
        return 0.0 if run.keep is None else self.remaining("keep", run.keep)

    def _note_state(self, stored: bytes | None, began: float, ended: float) -> _Reading:
        """Remember what a command between ``began`` and ``ended`` showed. A new stamp is dated at ``ended``."""
        with self._lock:
            if stored is None:
                full = RunState(write_id="")  # the empty state of a run that nobody has written yet
            elif stored == self.last_read.stored:  # saves the decoding
                full = self.last_read.full
            else:
                full = RunState.decode(stored, self._keys.state)

            self.last_read = _Reading(stored=stored, full=full, valid=self._without_expired(full, began, ended))
            return self.last_read

    def _without_expired(self, run: RunState, began: float, ended: float) -> RunState:
        """Return ``run``, which was read between ``began`` and ``ended``, without an expired register or lease.

        Each renewal writes a new stamp. Nothing may expire too early, so a new stamp counts from ``ended``, and its
        age is measured at ``began``. An expired lease is also noted for :meth:`take_silent_leader`.
        """
        if run.keep is not None:
            kept_since = first_seen(self._stamps, "keep", run.keep_stamp, ended)
            if began - kept_since >= run.keep:
                run = run.without_content()

        lease = run.lease
        if lease is not None:
            renewed_at = first_seen(self._stamps, "lease", lease.stamp, ended)
            if began - renewed_at >= lease.ttl:
                # The roster can then drop the dead leader at once, without watching it for another TTL.
                self._silent_leader = SilentLeader(lease.owner, lease.stamp, renewed_at)
                run = replace(run, lease=None)
        return run

    def _wake_waiters(self, client: Any, before: RunState, after: RunState) -> None:
        if after.changes != before.changes:
            # Also write the key of the previous change: its writer may have died between the change and the key.
            keys = [self._keys.change(before.changes), self._keys.change(after.changes)]
            client.multi_set(keys, [b"!", b"!"])  # any value will do, since waiters only need the key to exist

    def _delete_unlisted_pages(self, client: Any, before: RunState, after: RunState) -> None:
        for group, page_count in set(before.groups) - set(after.groups):
            if after.has_group(group):  # it was published again, with another number of pages
                continue
            for index in range(page_count):
                client.delete_key(self._keys.page(group, index))
