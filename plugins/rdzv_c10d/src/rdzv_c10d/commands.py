"""Reads and writes that work the same on every c10d store.

``get`` of a missing key waits on some stores and fails on others. Only ``compare_set`` never waits, and it behaves the
same everywhere:

* If the expected value is empty, it creates a missing key. It returns what the key then holds.
* If the expected value is not there, it changes nothing. It returns what the key holds; for a missing key, what was
  expected.

So a read is a ``compare_set`` that cannot succeed. This takes one round trip where ``get`` takes two. Stored values are
never empty.
"""

from __future__ import annotations

from typing import Any

from rdzv_core.errors import RendezvousStateError

MAX_SIZE = 8_000_000
"""Bytes. A TCPStore with libuv drops a client that sends 8 MiB or more in one value."""

_MISSING = b""
_IMPOSSIBLE = b"\0no value is this one"


def peek(store: Any, key: str) -> bytes | None:
    """Read a key without waiting; None if it is missing. One round trip."""
    found = bytes(store.compare_set(key, _IMPOSSIBLE, _IMPOSSIBLE))
    return None if found in (_IMPOSSIBLE, _MISSING) else found


def compare_and_set(store: Any, key: str, expected: bytes | None, new: bytes) -> tuple[bytes | None, bool]:
    """Write ``new`` if the key holds ``expected`` (None: if it is missing). One round trip.

    The key must never have held ``new`` before, or a loser is told that it won.

    Returns:
        What the key holds now, or None; and whether this call wrote it.
    """
    found = bytes(store.compare_set(key, expected or _MISSING, new))
    if found == new:
        return found, True
    # The key is missing. The store then echoes the expected value: had the key held that, it would now hold ``new``.
    if found in (expected, _MISSING):
        return None, False
    return found, False


def check_size(value: bytes, what: str) -> bytes:
    """Return ``value`` if a TCPStore accepts its size.

    Raises:
        RendezvousStateError: It is too large.
    """
    if len(value) > MAX_SIZE:
        raise RendezvousStateError(
            f"{what} has {len(value)} bytes; a TCPStore accepts at most {MAX_SIZE} in one value. Use another backend "
            "for a run of this size, such as redis.",
            backend="c10d",
        )
    return value
