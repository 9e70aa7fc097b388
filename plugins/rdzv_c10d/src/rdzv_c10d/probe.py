"""Asks whether there is a store at an address, without torch: its client may hang, and logs each failure."""

from __future__ import annotations

import errno
import socket
from contextlib import suppress

from rdzv_core.endpoint import Address
from rdzv_core.kit.store_tls import greet_store

PROBE_TIMEOUT = 1.0
"""Seconds to connect to one address, and again for its answer."""
RESET_TIMEOUT = 0.05
"""Seconds to see whether a new connection is closed at once."""

_ANSWER_SIZE = 8  # bytes: a TCPStore answers with one 64-bit number
_CLOSES = "the program there closes connections at once"


def probe_port(address: Address, *, detect_reset: bool) -> OSError | None:
    """Connect to ``address``; returns the error if that fails. A store that is slow, or hangs, passes.

    With ``detect_reset`` a connection that is closed at once is an error too: a TCPStore client would hang.
    """
    try:
        with socket.create_connection((address.host, address.port), timeout=PROBE_TIMEOUT) as connection:
            connection.settimeout(RESET_TIMEOUT)
            with suppress(TimeoutError):  # silence is good: a TCPStore sends nothing until it is asked
                if detect_reset and not connection.recv(1):
                    return ConnectionResetError(errno.ECONNRESET, _CLOSES)
            return None
    except OSError as error:
        return error


def probe_store(address: Address) -> OSError | None:
    """Send a TCPStore request to ``address``. Return None if a TCPStore answers, and otherwise what is wrong."""
    try:
        with socket.create_connection((address.host, address.port), timeout=PROBE_TIMEOUT) as connection:
            try:
                answer = greet_store(connection)
            except TimeoutError:
                return OSError("the program there does not answer, because it hangs or waits for reverse DNS")
    except OSError as error:
        return error

    if not answer:
        return ConnectionResetError(errno.ECONNRESET, _CLOSES)
    if len(answer) > _ANSWER_SIZE:
        return OSError("the program there is not a TCPStore")
    return None
