"""Finds out whether this machine has the address of an endpoint, and so may host the store.

An address belongs to this machine if a socket can be bound to it. That covers all interfaces and IPv6, and needs no
DNS. A name is resolved first, as a connection would. Addresses are never turned back into names.
"""

from __future__ import annotations

import ipaddress
import socket
from contextlib import suppress
from dataclasses import dataclass

_DOCUMENTATION = ("192.0.2.1", "198.51.100.1", "203.0.113.1")
"""Addresses that no machine has (RFC 5737). If these can be bound, binding proves nothing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostCheck:
    """Whether this machine may host the store, and why."""

    may_host: bool | None
    """None if DNS does not know the name yet."""
    reason: str
    """A clause such as ``'node0' resolves to 192.0.2.7, an address of this machine``."""


class Machine:
    """This machine's names and addresses; tests replace it."""

    def name(self) -> str:
        """The host name."""
        return socket.gethostname()

    def resolve(self, host: str) -> tuple[str, ...]:
        """The addresses of a name.

        Raises:
            OSError: DNS does not know it, or does not answer.
        """
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        addresses = [str(socket_address[0]) for *_, socket_address in found]
        return tuple(dict.fromkeys(addresses))

    def owns(self, address: str) -> bool:
        """Whether an interface of this machine has the address."""
        if not _can_bind(address):
            return False
        can_bind_anything = all(_can_bind(other) for other in _DOCUMENTATION)
        if not can_bind_anything:
            return True

        # net.ipv4.ip_nonlocal_bind is on, so binding proves nothing. Accept only the addresses of this machine's name,
        # and loopback addresses.
        try:
            own_addresses = self.resolve(self.name())
            return address in own_addresses or ipaddress.ip_address(address).is_loopback
        except OSError, ValueError:
            return False


def check_host(host: str, machine: Machine) -> HostCheck:
    """Whether ``host``, a name or an address, is this machine."""
    name = host.lower().rstrip(".")  # a DNS name may end in a dot
    if name == "localhost":
        return HostCheck(may_host=True, reason=f"'{host}' is the loopback address")

    with suppress(ValueError):  # from ip_address(), if the host is a name and not an address
        address = str(ipaddress.ip_address(host))
        if machine.owns(address):
            return HostCheck(may_host=True, reason=f"'{host}' is an address of this machine")
        return HostCheck(may_host=False, reason=f"'{host}' is not an address of this machine")

    # The machine's own name counts, whatever DNS says about it.
    if name == machine.name().lower().rstrip("."):
        return HostCheck(may_host=True, reason=f"'{host}' is the name of this machine")
    return _check_by_dns(host, machine)


def _check_by_dns(host: str, machine: Machine) -> HostCheck:
    try:
        addresses = machine.resolve(host)
    except OSError as error:
        return HostCheck(may_host=None, reason=f"DNS does not know '{host}' ({error.strerror or error})")

    for address in addresses:
        if machine.owns(address):
            return HostCheck(may_host=True, reason=f"'{host}' resolves to {address}, an address of this machine")
    return HostCheck(
        may_host=False,
        reason=f"'{host}' resolves to {', '.join(addresses)}, which is not this machine ('{machine.name()}')",
    )


def _can_bind(address: str) -> bool:
    try:
        found = socket.getaddrinfo(address, 0, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)
        family, kind, protocol, _, target = found[0]
        with socket.socket(family, kind, protocol) as unbound:
            unbound.bind(target)
    except OSError:
        return False
    return True
