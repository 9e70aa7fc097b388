"""Makes calls that may meet an outage."""

from __future__ import annotations

from contextlib import suppress

from rdzv_core.errors import RendezvousConnectionError


def result_or_none(call):
    """The result of the call; None if it failed."""
    with suppress(RendezvousConnectionError):
        return call()
