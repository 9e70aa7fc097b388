"""Where a stored value has its signature, if the run has a key. ``runtime/signed.py`` makes and checks it."""

from __future__ import annotations

SIGNATURE_LENGTH = 10
"""Bytes before the value."""

WRONG_SIGNATURE = bytes(SIGNATURE_LENGTH)
"""Takes the place of a signature that has failed its check."""

_STARTS_OF_VALUE = (b'{"v":', b'{"event":')
"""How a value begins, and an event of the history."""


def is_signed(data: bytes) -> bool:
    """Whether a value begins after the length of a signature, and not before."""
    return data.startswith(_STARTS_OF_VALUE, SIGNATURE_LENGTH) and not data.startswith(_STARTS_OF_VALUE)


def without_signature(data: bytes) -> bytes:
    """Return a value as if its run had no key. Nothing then shows that it is authentic."""
    return data[SIGNATURE_LENGTH:] if is_signed(data) else data


def mark_wrongly_signed(data: bytes) -> bytes:
    """Return the value in a form that only ``peek_register`` reads, whether it has a signature or none."""
    value = without_signature(data)
    return WRONG_SIGNATURE + value if value.startswith(_STARTS_OF_VALUE) else b""
