"""Finds the address at which other nodes reach this machine.

It is the address of the interface that leads to the store. The name of the machine is the last resort: DNS may take
seconds to find it, and the others may not know it.
"""

from __future__ import annotations

import socket

from rdzv_core.endpoint import Address, Endpoint, is_loopback
from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.interfaces import is_service_address, outer_address, source_address

LOOPBACK = "127.0.0.1"


def own_address(endpoint: Endpoint | None, *, shared: bool) -> str:
    """The local address from which packets to the store would leave. Nothing is sent; names of the store are resolved.

    Args:
        endpoint: Where the store is; None if it has no network address.
        shared: Whether other nodes are to reach this one.

    Returns:
        A numeric address. If the endpoint is None, or its name means this machine itself (as ``127.0.1.1`` in
        ``/etc/hosts`` does, and a Service with IPVS), the address of the default route, or else the only one that
        this machine has. Loopback if the endpoint is ``localhost``.

    Raises:
        RendezvousConnectionError: The store's name is not known, or no interface leads to it. The error is
            permanent if only loopback leads to a store that other nodes use too.
    """
    if endpoint is None:
        return outer_address() or (_address_of_own_name() if shared else LOOPBACK)
    if endpoint.is_unix_socket:
        return LOOPBACK
    last: OSError | None = None
    for address in endpoint.addresses:
        try:
            found = source_address(address)
        except OSError as error:
            last = error
            continue
        if address.is_loopback or not (is_loopback(found) or is_service_address(found)):
            return found
        outer = outer_address()
        if outer is None and shared:
            raise RendezvousConnectionError(
                f"This node cannot find the address at which others reach it. The backend's host '{address.host}' is "
                f"this machine ({found}), which has no default route to choose an interface by. Give --local-addr an "
                f"address of one of its interfaces that the other nodes can reach.",
                permanent=True,
            )
        return outer or found
    raise RendezvousConnectionError(
        f"This node cannot find the address at which others reach it: there is no route to the backend at "
        f"'{endpoint}' ({last}). A name may not be known to DNS yet; else check the endpoint, or give --local-addr."
    ) from last


def _address_of_own_name() -> str:
    """Compute nodes often have several networks and no default route."""
    try:
        return source_address(Address(host=socket.gethostname(), port=1))
    except (OSError, ValueError):
        return LOOPBACK


def check_own_address(address: str) -> None:
    """Make sure that this machine can listen at ``address``.

    Raises:
        RendezvousConnectionError: It cannot; torch's store would take seconds to say so, in thirty lines.
    """
    try:
        family, _, _, _, target = socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind(target)
    except (OSError, UnicodeError) as error:
        raise RendezvousConnectionError(
            f"This machine cannot listen at its own address '{address}' ({error}). Other nodes would be sent there "
            f"to find rank 0. Give --local-addr an address of one of this machine's interfaces.",
            permanent=True,
        ) from error
