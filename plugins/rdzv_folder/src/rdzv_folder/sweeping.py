"""Deletes what has expired, and what killed writers have left."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from random import SystemRandom

from rdzv_core.kit.key_value import LEASE, NODES

from .cells import Cells
from .files import Files, remove_if_empty
from .names import GROUP, RUN, replaces, values_by_key

NEIGHBOURS = 10
"""How many other runs one sweep visits. Each job adds one run, so more than one is enough."""

ABANDONED = 60.0
"""Seconds for which an unfinished first write is watched, before it is taken for a leftover."""


def find_runs(files: Files) -> list[Cells]:
    """Return all runs that have a folder."""
    names = files.names(files.root)
    if not names and not os.path.isdir(files.root):
        raise FileNotFoundError("it does not exist. Check the endpoint")
    return [Cells(files, name) for name in names if RUN.fullmatch(name)]


def sweep_neighbours(own: Cells) -> None:
    """Sweep some runs that have ended: no node of theirs is left to do it."""
    others = [cells for cells in find_runs(own.files) if cells.path != own.path]
    for cells in SystemRandom().sample(others, min(NEIGHBOURS, len(others))):
        with suppress(OSError):
            cells.files.check_owner(cells.path)
            if cells.files.is_ours(cells.path, own.path) and not any(map(cells.look, cells.keys("run"))):
                sweep(cells)


def sweep_after_end(cells: Cells, count_nodes: Callable[[], int]) -> None:
    """Delete the tombstones that this node has written. The last node also deletes the lease and the pages."""
    for key, seen in cells.seen.copy().items():
        if key.startswith(NODES) and seen.head.writer == cells.writer:
            cells.delete(key, seen.head)
    if count_nodes():
        return
    heads = {key: found.head for key in (LEASE, *cells.keys("page")) if (found := cells.look(key))}
    if not count_nodes():  # else these may be the next job's. What it writes later has other heads
        for key, head in heads.items():
            cells.delete(key, head)
        sweep(cells)


def sweep(cells: Cells) -> None:
    """Delete the expired keys and unused values of a run, and its folder if that is all."""
    for _ in sweep_in_steps(cells, everything=False):
        pass


def sweep_in_steps(cells: Cells, *, everything: bool) -> Iterator[bool]:
    """Like :func:`sweep`, but yield after each key. With ``everything``, also delete keys that have not expired."""
    for group in filter(GROUP.fullmatch, cells.files.names(cells.path)):
        cells.files.check_owner(f"{cells.path}/{group}")
        for key, values in values_by_key(cells.names(group)).items():
            if everything and (seen := cells.look(key)):
                cells.delete(key, seen.head)
            try:
                _sweep_key(cells, key, values, 0.0 if everything else ABANDONED)
            except OSError:  # one damaged key must not let the others pile up
                if everything:
                    raise
            yield True
        remove_if_empty(f"{cells.path}/{group}")
    remove_if_empty(cells.path)


def _sweep_key(cells: Cells, key: str, values: set[str], patience: float) -> None:
    seen = cells.look(key)  # after the listing: a value that is unused now stays so
    for value in values:
        if seen:
            is_needed = value == seen.head.value or replaces(value, seen.head.version)
        else:
            is_pending = replaces(value, 0) and cells.is_being_written(key, value)
            is_needed = is_pending and cells.files.watch(cells.path_of(key, value)) < patience
        if not is_needed and (not replaces(value, 0) or cells.revoke(key, value)):
            cells.discard(key, value)
