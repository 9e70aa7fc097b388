"""The backend: level 2 on the keys of :mod:`.cells`."""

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
from .cells import Cells
from .examination import examine
from .mounts import Mount
from .names import group_of, run_name
from .options import FOLDER_OPTIONS
from .sweeping import find_runs, sweep, sweep_after_end, sweep_in_steps, sweep_neighbours
from .watching import Mirror, Pace

SWEEP_INTERVAL = 300.0
"""Seconds between two sweeps of a leader."""

COUNTED_EXACTLY = 16
"""Of more nodes, ``count()`` reads no records, and includes those that left within a TTL."""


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
        self._access = PerProcess(partial(Access, folder, run_id, timeout))
        self._pace = PerProcess(Pace)
        self._mirrors: dict[str, Mirror] = {}
        self._sweep_at = -math.inf
        self.has_ended = False
        """This node has seen the end of its job. A job that was only stopped may go on, and needs its pages."""

    @property
    def mount(self) -> Mount:
        """The file system of the folder. It is unknown before the first call."""
        return self._access.get().cells.files.mount

    def read_value(self, key: str) -> Stored:
        """Read a key."""
        access = self._access.get()
        seen = access.call(partial(access.cells.read, key))
        return (seen.content, seen.head.version) if seen and seen.is_live else NOTHING

    def write_value(self, key: str, value: bytes, ttl: float, version: int) -> int | None:
        """Write a key. If the bytes are the same, as in a keep-alive, this is one rename."""
        access = self._access.get()
        cells = access.cells
        self._begin_writing()
        seen = cells.seen.get(key)
        if version != (seen.head.version if seen else 0):
            seen = access.call(partial(cells.look, key))
            if version != (seen.head.version if seen and seen.is_live else 0):
                return None
        old = seen.head if seen else None
        if version and seen and seen.content == value and access.call(partial(cells.has_value, key, seen.head.value)):
            new = access.call(partial(cells.swap, key, old, seen.head.value, value, ttl), writes=True)
        else:
            stored = access.call(partial(cells.store, key, old.version if old else 0, self.run_id, value))
            if stored is None:
                return None
            new = access.call(partial(cells.swap, key, old, stored, value, ttl), writes=True)
            if not new:
                access.clean(partial(cells.discard, key, stored))
            elif old:
                access.clean(partial(cells.discard, key, old.value))
            self._pace.get().hurry()
        if new and key == LEASE and time.monotonic() >= self._sweep_at:
            self._sweep_at = time.monotonic() + SWEEP_INTERVAL
            access.clean(partial(sweep, cells))
            access.clean(partial(sweep_neighbours, cells))
        return new.version if new else None

    def _begin_writing(self) -> None:
        files = self._access.get().cells.files
        if not files.is_writer:
            files.is_writer = True
            self._mirrors.clear()  # they rely on this host's clock

    def watch_values(
        self, prefix: str, is_news: Callable[[Mapping[str, Stored]], bool], timeout: float
    ) -> Mapping[str, Stored]:
        """List the group of ``prefix`` until there is news."""
        access, pace, group = self._access.get(), self._pace.get(), group_of(prefix)
        deadline, refused = time.monotonic() + timeout, None
        while True:
            mirror = self._mirrors.setdefault(group, Mirror())
            names = access.call(partial(access.cells.names, group))
            values = mirror.refresh(names, prefix, partial(access.map, access.cells.read))
            if values != refused and is_news(values):
                if timeout:
                    pace.hurry()
                return values
            if time.monotonic() >= deadline:
                return values
            refused = values
            pace.pause(min(deadline, mirror.expires_at))

    def forget(self) -> None:
        """Delete the run, unless nodes are alive."""
        self._begin_writing()
        super().forget()

    def delete_values(self) -> None:
        """Delete the folder of the run."""
        access = self._access.get()
        self._begin_writing()
        access.await_cleaning(access.timeout)
        steps = sweep_in_steps(access.cells, everything=True)
        while access.call(lambda: next(steps, False), writes=True):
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
        return tuple(sorted(filter(None, access.map(partial(_read_run_id, groups), runs))))

    def examine(self, nodes: int) -> Iterable[Finding]:
        """Check the file system."""
        access = self._access.get()
        return access.call(lambda: [*examine(access.cells.files, nodes)])

    def after_leaving(self) -> None:
        """Of an ended run, leave only register and history. The deletions of this node get a second."""
        access = self._access.get()
        if self.has_ended:
            access.clean(partial(sweep_after_end, access.cells, self.count))
        access.await_cleaning(1.0)

    def close(self) -> None:
        """End the threads, and wake blocked calls."""
        self._access.get().close()
        self._pace.get().hurry()


def _read_run_id(groups: Sequence[str], cells: Cells) -> str | None:
    """A run or key that cannot be read is left out: it must not hide the others."""
    with suppress(OSError):
        cells.files.check_owner(cells.path)
        for group in groups:
            # An ended run keeps its expired records for a day. In a large run that lives, the lease is found first.
            for key in cells.keys(group)[:COUNTED_EXACTLY]:
                with suppress(OSError):
                    run_id = cells.read_run_id(key)
                    if run_id is not None and run_name(run_id) == os.path.basename(cells.path):
                        return run_id
    return None
