"""Checks the address at which other nodes reach this machine."""

from __future__ import annotations

import socket

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.interfaces import LOOPBACK, own_address

__all__ = ["LOOPBACK", "check_own_address", "own_address"]


def check_own_address(address: str) -> None:
    """Make sure that this machine can listen at ``address``.

    Raises:
        RendezvousConnectionError: It cannot. torch's store would fail too, but after seconds, and with a long trace.
    """
    try:
        answers = socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM)  # port 0 stands for any free one
        family, _, _, _, target = answers[0]
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind(target)
    except (OSError, UnicodeError) as error:
        raise RendezvousConnectionError(
            f"This machine cannot listen at its own address '{address}' ({error}). Other nodes would be sent there "
            f"to find rank 0. Give --local-addr an address of one of this machine's interfaces.",
            permanent=True,
        ) from error
