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
        A numeric address; loopback if the endpoint is ``localhost``. In two cases no route to the store shows a useful
        address: the endpoint is None, or its name resolves to this machine itself. The result is then the address of
        the default route, or else the only address that this machine has.

    Raises:
        RendezvousConnectionError: The store's name is not known, or no interface leads to it. The error is
            permanent if only loopback leads to a store that other nodes use too.
    """
    if endpoint is None:
        return _address_without_endpoint(shared=shared)
    if endpoint.is_unix_socket:
        return LOOPBACK  # only nodes of this machine reach such a store

    # An endpoint may list several servers. The first one with a route decides.
    last_error: OSError | None = None
    for store in endpoint.addresses:
        try:
            source = source_address(store)
        except OSError as error:
            last_error = error
            continue
        return _address_for_others(source, store, shared=shared)

    raise RendezvousConnectionError(
        f"This node cannot find the address at which others reach it: there is no route to the backend at "
        f"'{endpoint}' ({last_error}). A name may not be known to DNS yet; else check the endpoint, or give "
        "--local-addr."
    ) from last_error


def _address_for_others(source: str, store: Address, *, shared: bool) -> str:
    """Return ``source``, the address that leads to the store, or a better one if other nodes cannot use it."""
    if store.is_loopback:
        return source  # the user has typed localhost

    # The store's name may resolve to this machine itself: to 127.0.1.1 by /etc/hosts, or to the address of a Kubernetes
    # Service, which every host has with IPVS. Other machines cannot reach this node at such an address.
    is_only_local = is_loopback(source) or is_service_address(source)
    if not is_only_local:
        return source

    outer = outer_address()  # that of the default route, or else the only one of this machine
    if outer is None and shared:
        raise RendezvousConnectionError(
            f"This node cannot find the address at which others reach it. The backend's host '{store.host}' is "
            f"this machine ({source}), which has no default route to choose an interface by. Give --local-addr an "
            f"address of one of its interfaces that the other nodes can reach.",
            permanent=True,
        )
    return outer or source  # a local address is good enough for a job with one node


def _address_without_endpoint(*, shared: bool) -> str:
    """Return this machine's address when the store has no network address, for example because it is a folder."""
    outer = outer_address()  # that of the default route, or else the only one of this machine
    if outer:
        return outer
    if not shared:
        return LOOPBACK  # no other node has to reach this one

    # Compute nodes often have several networks and no default route. Take the network that the host name is in.
    try:
        this_host = Address(host=socket.gethostname(), port=1)  # any port: nothing is sent
        return source_address(this_host)
    except (OSError, ValueError):
        return LOOPBACK  # the host name does not resolve; nodes on this machine can still meet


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
