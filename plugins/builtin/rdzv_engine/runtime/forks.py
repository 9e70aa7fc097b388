"""Keeps descriptors of this process from its children.

When a process dies, its kernel closes its files and connections: that is how others notice. A child of fork() would
keep them open. Programs that are started with exec() inherit none of them anyway.
"""

from __future__ import annotations

import os
from contextlib import suppress

_not_for_children: set[int] = set()


def keep_from_children(descriptor: int) -> None:
    """From now on, a child of fork() has ``/dev/null`` in place of this descriptor."""
    _not_for_children.add(descriptor)


def may_be_inherited(descriptor: int) -> None:
    """Call this before the descriptor is closed: its number may be used again."""
    _not_for_children.discard(descriptor)


def _replace_with_null() -> None:
    """In a new child of fork(), point each descriptor that it must not keep at ``/dev/null``.

    They are not just closed: the child's objects still hold their numbers, which must not be reused for other files.
    """
    if not _not_for_children:
        return

    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in _not_for_children:
        with suppress(OSError):
            os.dup2(null, descriptor, inheritable=False)
    os.close(null)
    _not_for_children.clear()


os.register_at_fork(after_in_child=_replace_with_null)
