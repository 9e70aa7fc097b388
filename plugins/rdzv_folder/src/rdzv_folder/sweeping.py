"""Deletes what has expired, and what killed writers have left.

Each key has a *head*, whose name says which stored value is current (:mod:`.cells`). A writer stores its value first,
and then renames the head. A *first value* is one for a key that did not exist. A *tombstone* is what a node writes when
it leaves, and *pages* hold the members of a round.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from random import SystemRandom

from rdzv_core.kit.key_value import LEASE, NODES

from .cells import Cells, Sighting
from .files import Files, remove_if_empty
from .names import GROUP, RUN, is_first_value, replaces, values_by_key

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
        with suppress(OSError):  # one run that cannot be read must not keep the others from being swept
            cells.files.check_owner(cells.path)
            if cells.files.is_ours(cells.path, own.path) and _has_ended(cells):
                sweep(cells)


def _has_ended(cells: Cells) -> bool:
    """Return whether nothing is left of the group ``run``, which has the leader's lease and its latest decision."""
    return all(cells.look(key) is None for key in cells.keys("run"))


def sweep_after_end(cells: Cells, count_nodes: Callable[[], int]) -> None:
    """Delete the tombstones that this node has written. The last node also deletes the lease and the pages."""
    for key, seen in cells.seen.copy().items():
        if key.startswith(NODES) and seen.head.writer == cells.writer:
            cells.delete(key, seen.head)
    if count_nodes():
        return

    sightings = {key: cells.look(key) for key in (LEASE, *cells.keys("page"))}
    if count_nodes():  # the next job has begun, and these may be its keys. What it writes later has other heads
        return

    for key, sighting in sightings.items():
        if sighting is not None:
            cells.delete(key, sighting.head)
    sweep(cells)


def sweep(cells: Cells) -> None:
    """Delete the expired keys and unused values of a run, and its folder if that is all."""
    for _ in sweep_in_steps(cells, everything=False):
        pass


def sweep_in_steps(cells: Cells, *, everything: bool) -> Iterator[bool]:
    """Like :func:`sweep`, but yield after each key. With ``everything``, also delete keys that have not expired."""
    grace_period = 0.0 if everything else ABANDONED
    groups = [name for name in cells.files.names(cells.path) if GROUP.fullmatch(name)]
    for group in groups:
        cells.files.check_owner(f"{cells.path}/{group}")
        for key, values in values_by_key(cells.names(group)).items():
            if everything:
                seen = cells.look(key)
                if seen is not None:
                    cells.delete(key, seen.head)

            try:
                _sweep_key(cells, key, values, grace_period)
            except OSError:  # one damaged key must not let the others pile up
                if everything:
                    raise
            yield True
        remove_if_empty(f"{cells.path}/{group}")
    remove_if_empty(cells.path)


def _sweep_key(cells: Cells, key: str, values: set[str], grace_period: float) -> None:
    seen = cells.look(key)  # after the listing: a value that is unused now stays so
    for value in values:
        if _is_needed(cells, key, value, seen, grace_period):
            continue
        # A first value can win whenever the key is missing. So its writer must be stopped before the value goes.
        if is_first_value(value) and not cells.revoke(key, value):
            continue
        cells.discard(key, value)


def _is_needed(cells: Cells, key: str, value: str, seen: Sighting | None, grace_period: float) -> bool:
    """Return whether a value is current, or its writer may be about to make it so."""
    if seen is not None:
        return value == seen.head.value or replaces(value, seen.head.version)

    # The key does not exist, so only a first write can succeed. If that takes too long, its writer may be dead.
    if not is_first_value(value) or not cells.is_being_written(key, value):
        return False
    return cells.files.watch(cells.path_of(key, value)) < grace_period
