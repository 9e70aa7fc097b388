"""Keeps descriptors of this process from its children.

When a process dies, its kernel closes its files and connections: that is how others notice. A child of fork() would
keep them open. Programs that are started with exec() inherit none of them anyway.
"""

from __future__ import annotations

import os
from contextlib import suppress

_kept: set[int] = set()


def keep_from_children(descriptor: int) -> None:
    """From now on, a child of fork() has ``/dev/null`` in place of this descriptor."""
    _kept.add(descriptor)


def may_be_inherited(descriptor: int) -> None:
    """Call this before the descriptor is closed: its number may be used again."""
    _kept.discard(descriptor)


def _replace() -> None:
    if not _kept:
        return
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in _kept:
        with suppress(OSError):
            os.dup2(null, descriptor, inheritable=False)
    os.close(null)
    _kept.clear()


os.register_at_fork(after_in_child=_replace)
