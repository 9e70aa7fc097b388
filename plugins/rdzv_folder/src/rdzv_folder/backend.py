"""The backend: a ``KeyValueBackend`` on the keys of :mod:`.cells`.

A file operation may block for ever, so each goes through ``access``, which runs it in a thread. Storing a value changes
no key; only the swap does.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial

from rdzv_core import Finding, KeyValueBackend
from rdzv_core.backend import Unpicklable
from rdzv_core.kit.forks import PerProcess
from rdzv_core.kit.key_value import HISTORY, LEASE, NODES, NOTHING, REGISTER, Stored

from .access import Access
from .cells import CacheEntry, Cells
from .diagnostics import examine
from .mounts import Mount
from .names import Head, group_of, run_name
from .options import FOLDER_OPTIONS
from .sweeping import find_runs, sweep, sweep_after_end, sweep_in_steps, sweep_neighbours
from .watching import Mirror, Pace

SWEEP_INTERVAL = 300.0
"""Seconds between two sweeps of a leader."""

COUNTED_EXACTLY = 16
"""Up to so many nodes, ``count()`` reads their records. Beyond, it only counts keys, also of nodes that just left."""

KEYS_TRIED = 16
"""How many keys of a group are read to find the id of a run. An ended run keeps its expired records for a day, and
reading them all would be slow. A large run that is alive is found by its lease, before any record is read."""

CLEANING_TIMEOUT = 1.0
"""Seconds for which a node that leaves waits for its deletions."""


class FolderBackend(Unpicklable, KeyValueBackend):
    """One run in a folder that all nodes share. Until its first write, it only looks, and deletes nothing.

    Args:
        folder: Its full path. The first write creates it, if its parent exists.
        run_id: The run.
        timeout: Seconds for one read or write; None for the default of the file system.
    """

    name = "folder"
    options = FOLDER_OPTIONS

    def __init__(self, folder: str, run_id: str, timeout: float | None = None) -> None:
        super().__init__(run_id)
        self.folder = folder
        self._timeout = timeout
        self._access = PerProcess(partial(Access, folder, run_id, timeout))
        self._pace = PerProcess(Pace)  # times the polling
        self._mirrors: dict[str, Mirror] = {}  # a cache of the watched keys, for each group
        self._sweep_at = -math.inf  # when the next clean-up is due
        self.has_ended = False
        """The handler sets this when the job has ended. A job that was only stopped may go on, and needs its pages."""

    @property
    def mount(self) -> Mount:
        """The file system of the folder. It is unknown before the first call."""
        return self._access.get().cells.files.mount

    def read_value(self, key: str) -> Stored:
        """Read a key."""
        access = self._access.get()
        seen = access.call(partial(access.cells.read, key))
        if seen is None or not seen.is_live:
            return NOTHING
        return seen.content, seen.head.version

    def write_value(self, key: str, value: bytes, ttl: float, version: int) -> int | None:
        """Write a key if it still has ``version``; 0 means that it must be missing or expired.

        Return the new version, or None if another client has written first. The write takes effect by a swap: a
        rename that gives the key a new head, the folder whose name says which version and value are current.
        """
        access = self._access.get()
        self._begin_writing()

        # Read the head only if the last cache entry has another version than the caller expects. Trusting a cache entry
        # that is out of date does no harm: the swap then fails.
        seen = access.cells.seen.get(key)
        cached_version = seen.head.version if seen else 0
        if version != cached_version:
            seen = access.call(partial(access.cells.look, key))
            current_version = seen.head.version if seen and seen.is_live else 0
            if version != current_version:
                return None

        # A keep-alive writes the same bytes again. The stored value can then stay, and one rename is enough.
        is_live = version != 0
        if is_live and seen and self._is_stored(key, seen, value):
            swap = partial(access.cells.swap, key, seen.head, seen.head.value_name, content=value, ttl=ttl)
            new = access.call(swap, writes=True)
        else:
            new = self._store_and_swap(key, seen.head if seen else None, value, ttl)
        if new is None:
            return None

        if key == LEASE:  # only the leader writes the lease, and the leader is the node that sweeps
            self._sweep_if_due()
        return new.version

    def _is_stored(self, key: str, seen: CacheEntry, content: bytes) -> bool:
        """Return whether the current value has this content, and its file is still there."""
        access = self._access.get()
        return seen.content == content and access.call(partial(access.cells.has_value, key, seen.head.value_name))

    def _store_and_swap(self, key: str, old: Head | None, content: bytes, ttl: float) -> Head | None:
        """Write new content, if the head is still ``old``. Return the new head, or None."""
        access = self._access.get()
        cells = access.cells
        base_version = old.version if old else 0  # the version to replace; 0 stands for a missing key
        value_name = access.call(partial(cells.store, key, base_version, self.run_id, content))
        if value_name is None:  # a sweep has deleted the value while it was being stored: count that as a lost race
            return None

        new = access.call(partial(cells.swap, key, old, value_name, content, ttl), writes=True)
        if new is None:  # another client has won, so the new value will never be used
            access.clean(partial(cells.discard, key, value_name))
        elif old is not None:  # the new value has replaced the old one
            access.clean(partial(cells.discard, key, old.value_name))

        self._pace.get().hurry()  # the key has changed, and the next step of a round follows soon
        return new

    def _sweep_if_due(self) -> None:
        if time.monotonic() >= self._sweep_at:
            self._sweep_at = time.monotonic() + SWEEP_INTERVAL
            access = self._access.get()
            access.clean(partial(sweep, access.cells))
            access.clean(partial(sweep_neighbours, access.cells))

    def _begin_writing(self) -> None:
        files = self._access.get().cells.files
        if not files.is_writer:
            files.is_writer = True  # from now on, reads may also delete what has expired
            # So far, expiry was judged by this host's clock. A writer can read the file server's, so read all anew.
            self._mirrors.clear()

    def watch_values(
        self, prefix: str, is_news: Callable[[Mapping[str, Stored]], bool], timeout: float
    ) -> Mapping[str, Stored]:
        """Poll the keys that begin with ``prefix``. Return their values when ``is_news`` accepts them or time is up."""
        access = self._access.get()
        pace = self._pace.get()
        group = group_of(prefix)
        deadline = time.monotonic() + timeout

        rejected = None  # is_news() is not asked twice about the same values
        while True:
            # Add a mirror if the group has none. Do so in each pass: _begin_writing() in another thread may drop it.
            mirror = self._mirrors.setdefault(group, Mirror())
            names = access.call(partial(access.cells.names, group))
            read_keys = partial(access.map, access.cells.read)
            values = mirror.refresh(names, prefix, read_keys)
            if values != rejected and is_news(values):
                follows_changes = timeout != 0  # without a timeout, the caller only takes a look
                if follows_changes:  # one change is often followed by more
                    pace.hurry()
                return values
            if time.monotonic() >= deadline:
                return values

            rejected = values
            pace.pause(until=min(deadline, mirror.expires_at))  # the expiry of a value may be news too

    def forget(self) -> None:
        """Delete the run, unless nodes are alive."""
        self._begin_writing()
        super().forget()

    def delete_values(self) -> None:
        """Delete the folder of the run."""
        access = self._access.get()
        self._begin_writing()
        access.await_cleaning(access.timeout)

        # Each step deletes one key, and is a call with its own timeout. One timeout would not do for a large run.
        steps = sweep_in_steps(access.cells, everything=True)

        def make_step() -> bool:
            """Delete one key. Return False if none was left."""
            return next(steps, False)

        while access.call(make_step, writes=True):
            pass

    def count(self) -> int:
        """Return about how many nodes are alive."""
        access = self._access.get()
        listed = len(access.call(partial(access.cells.keys, group_of(NODES))))
        return listed if listed > COUNTED_EXACTLY else super().count()

    def runs(self) -> tuple[str, ...]:
        """Return the runs that have a register or a node, and that this user may read."""
        return self._runs_with([group_of(REGISTER), group_of(NODES)])

    def remembered_runs(self) -> tuple[str, ...]:
        """Return the runs that have a history, and that this user may read."""
        return self._runs_with([group_of(HISTORY)])

    def _runs_with(self, groups: Sequence[str]) -> tuple[str, ...]:
        access = self._access.get()
        runs = access.call(partial(find_runs, access.cells.files))
        run_ids = access.map(partial(_read_run_id, groups), runs)
        return tuple(sorted(run_id for run_id in run_ids if run_id))

    def for_run(self, run_id: str) -> FolderBackend | None:
        """Return a backend that reads another run in this folder."""
        if type(self) is not FolderBackend:
            return None  # a subclass may read its data in another way

        other = FolderBackend(self.folder, run_id, self._timeout)
        access = self._access.get()
        if not access.cells.files.is_writer:  # the reads of a writer also delete what has expired
            other._access = PerProcess(partial(Access, self.folder, run_id, self._timeout, lender=access))
        return other

    def examine(self, nodes: int) -> Iterable[Finding]:
        """Check the file system."""
        access = self._access.get()
        return access.call(lambda: list(examine(access.cells.files, nodes)))

    def after_leaving(self) -> None:
        """If the run has ended, delete all but its register and history. Wait briefly for this node's deletions."""
        access = self._access.get()
        if self.has_ended:
            access.clean(partial(sweep_after_end, access.cells, self.count))
        access.await_cleaning(CLEANING_TIMEOUT)

    def close(self) -> None:
        """End the threads, and wake blocked calls."""
        self._access.get().close()
        self._pace.get().hurry()


def _read_run_id(groups: Sequence[str], cells: Cells) -> str | None:
    """Return the id of the run in ``cells``, if it has a live key in one of the groups.

    The name of the run's folder has only a hash of the id, but each stored value has the id itself. Errors are
    ignored: one run or key that cannot be read must not hide the others.
    """
    with suppress(OSError):
        cells.files.check_owner(cells.path)
        for group in groups:
            for key in cells.keys(group)[:KEYS_TRIED]:
                with suppress(OSError):
                    run_id = cells.read_run_id(key)
                    # The id must lead to this folder. If somebody has renamed the folder, no client would find the run.
                    if run_id is not None and run_name(run_id) == os.path.basename(cells.path):
                        return run_id
    return None
