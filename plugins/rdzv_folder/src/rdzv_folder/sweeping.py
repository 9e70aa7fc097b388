"""Deletes what has expired, and what killed writers have left.

A writer first stores a value, and then makes it current by renaming the key's head, a folder whose name points to it.

A value's name begins with the version of the head that its writer wants to replace. If the head has changed since, the
writer cannot win.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from random import SystemRandom

from rdzv_core.kit.key_value import LEASE, NODES

from .cells import CacheEntry, Cells
from .files import Files, remove_if_empty
from .names import GROUP, RUN, is_first_value, replaces, value_names_by_key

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
    """Delete the tombstones that this node has written: the records that say that a node has left.

    The last node also deletes the leader's lease and the pages, which list the members of rounds, and sweeps the run.
    """
    for key, seen in cells.seen.copy().items():
        is_own_tombstone = key.startswith(NODES) and seen.head.writer == cells.writer
        if is_own_tombstone:
            cells.delete(key, seen.head)
    if count_nodes():  # this node is not the last
        return

    # The next job with this run id may begin at any moment. So read the heads first, and then count again. If there is
    # still no node, these heads are the old job's. A key that is written later gets a new head, and delete() spares it.
    cache_entries = {key: cells.look(key) for key in (LEASE, *cells.keys("page"))}
    if count_nodes():
        return

    for key, cache_entry in cache_entries.items():
        if cache_entry is not None:
            cells.delete(key, cache_entry.head)
    sweep(cells)


def sweep(cells: Cells) -> None:
    """Delete the expired keys and unused values of a run, and its folder if that is all."""
    for _ in sweep_in_steps(cells, everything=False):
        pass


def sweep_in_steps(cells: Cells, *, everything: bool) -> Iterator[bool]:
    """Like :func:`sweep`, but one key at a time. With ``everything``, also delete keys that are live.

    It yields after each key, so that the backend can give each step a timeout of its own. The value is always True:
    ``next(steps, False)`` then tells whether a step was made, or the sweep is over.
    """
    grace_period = 0.0 if everything else ABANDONED
    groups = [name for name in cells.files.names(cells.path) if GROUP.fullmatch(name)]
    for group in groups:
        cells.files.check_owner(f"{cells.path}/{group}")  # raises rather than delete behind a symbolic link
        listing = cells.names(group)
        for key, value_names in value_names_by_key(listing).items():
            if everything:
                seen = cells.look(key)
                if seen is not None:
                    cells.delete(key, seen.head)

            try:
                _sweep_key(cells, key, value_names, grace_period)
            except OSError:
                # A caller that deletes the whole run must learn of a failure. A routine sweep takes the next key.
                if everything:
                    raise
            yield True  # one step is done
        remove_if_empty(f"{cells.path}/{group}")
    remove_if_empty(cells.path)


def _sweep_key(cells: Cells, key: str, value_names: set[str], grace_period: float) -> None:
    """Delete those stored values of a key that are not current, and cannot become so.

    A first value was stored for a key that did not exist. If its write is unfinished, it gets ``grace_period``
    seconds while the key is missing.
    """
    # The head is read after the values were listed. So no listed value can have been made for a later head.
    seen = cells.look(key)
    for value_name in value_names:
        if _is_needed(cells, key, value_name, seen, grace_period):
            continue
        # A first value can still become current whenever the key is missing. revoke() takes that chance from its
        # writer. If revoke() returns False, the writer may win or has won, and the value must stay.
        if is_first_value(value_name) and not cells.revoke(key, value_name):
            continue
        cells.discard(key, value_name)


def _is_needed(cells: Cells, key: str, value_name: str, seen: CacheEntry | None, grace_period: float) -> bool:
    """Return whether a stored value is the key's current one, or its writer may be about to make it so.

    ``seen`` is the key as it was just read; None if it does not exist. The write that would create the key is then
    given ``grace_period`` seconds.
    """
    if seen is not None:
        is_current = value_name == seen.head.value_name
        is_made_for_this_head = replaces(value_name, seen.head.version)  # its writer can still rename the head
        return is_current or is_made_for_this_head

    # The key does not exist, so only an unfinished first write can still make its value current.
    if not is_first_value(value_name) or not cells.is_being_written(key, value_name):
        return False

    # The writer of that value may be dead, so wait for it only for a limited time.
    # The first watch() of a path starts a timer for it, and each call returns the seconds on that timer.
    seconds_unfinished = cells.files.watch(cells.path_of(key, value_name))
    return seconds_unfinished < grace_period
