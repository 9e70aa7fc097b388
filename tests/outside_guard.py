"""Keeps the Python sockets of the tests' own process on this machine. It needs no root.

So a test may name an outside address without relying on the product to leave that address alone.
"""

from __future__ import annotations

import errno
import ipaddress
import socket
from socket import getaddrinfo  # the real one, even while a test replaces it
from typing import Any

from psutil import net_if_addrs

from tests.jobs.fork_server import own_network

FAMILIES = (socket.AF_INET, socket.AF_INET6)
RESERVED_DOMAINS = (".example", ".invalid")
"""No name in these domains exists, so DNS need not be asked."""


class OutsideGuard:
    """Pass :meth:`audit` to ``sys.addaudithook``. An error that it raises prevents the system call."""

    def __init__(self) -> None:
        self._machines_network = own_network()
        self._refused: list[str] = []

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not event.startswith("socket."):
            return

        if event in ("socket.getaddrinfo", "socket.gethostbyname"):
            if str(arguments[0]).endswith(RESERVED_DOMAINS):
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        elif event == "socket.connect":
            if arguments[0].type != socket.SOCK_DGRAM:  # with UDP, connect() only looks up a route
                self._check(*arguments)
        elif event == "socket.sendto":
            self._check(*arguments)

    def take_refused(self) -> list[str]:
        """Return the addresses that were refused since the last call."""
        refused, self._refused = self._refused, []
        return sorted(set(refused))

    def _check(self, sender: socket.socket, address: Any) -> None:
        if sender.family not in FAMILIES or is_this_machine(address[0]):
            return
        if own_network() != self._machines_network:  # this thread is in a Lan
            return

        self._refused.append(f"{address[0]} port {address[1]}")
        raise OSError(errno.ENETUNREACH, "The tests may not reach another machine")


def is_this_machine(host: str) -> bool:
    """Whether a name or an address leads only to this machine."""
    return all(is_own_address(found[4][0]) for found in getaddrinfo(host or None, 0, type=socket.SOCK_STREAM))


def is_own_address(text: str) -> bool:
    address = parse(text)
    if address.is_loopback or address.is_unspecified:
        return True

    own = (entry for entries in net_if_addrs().values() for entry in entries if entry.family in FAMILIES)
    return any(address == parse(entry.address) for entry in own)


def parse(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    address = ipaddress.ip_address(text.partition("%")[0])  # without the interface of a link-local address
    return getattr(address, "ipv4_mapped", None) or address
