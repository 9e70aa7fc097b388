"""Checks the path to the store, and the address of this node."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from time import monotonic

from rdzv_command.doctor.findings import duration, warn_if
from rdzv_core.backend import CoordinationBackend, Finding
from rdzv_core.endpoint import Address, Endpoint, is_loopback
from rdzv_core.errors import RendezvousError
from rdzv_core.kit.dialling import ask_dns, dial
from rdzv_core.kit.interfaces import GLOO_VARIABLE, describe_useless_host_name, interface_of
from rdzv_engine.for_command import DynamicRendezvousHandler, check_own_address, own_address

SLOW_DNS = 0.5
"""Seconds from which a look-up is too slow."""
DNS_TIMEOUT = 12.0
"""Seconds: a little more than the two attempts of five seconds that a resolver makes."""
TIMEOUT = 5.0
"""Seconds to connect."""


def check_names(endpoint: Endpoint | None) -> Iterator[Finding]:
    """Check that DNS knows the hosts of the store, and answers fast."""
    if endpoint is None:  # the store has no address, as a folder has none
        return
    hosts = _without_repeats(address.host for address in endpoint.addresses)
    yield from _one_is_enough(_check_name(host) for host in hosts)


def _check_name(host: str) -> Finding:
    """Fail if DNS does not know the host, and warn if it answers slowly."""
    took, answer = _look_up(lambda: socket.getaddrinfo(host, None, type=socket.SOCK_STREAM))
    if isinstance(answer, OSError):
        return Finding(
            level="failure",
            check="name",
            text=f"This node cannot resolve the name '{host}': {answer.strerror or answer}.",
            advice="Correct the name, or give an IP address.",
        )

    addresses = _without_repeats(str(socket_address[0]) for *_, socket_address in answer)
    if addresses == [host]:
        return Finding(level="ok", check="name", text=f"{host} is an address, and needs no DNS.")

    text = f"The name '{host}' resolves to {', '.join(addresses)}. DNS took {duration(took)}."
    advice = f"Each connection waits for this. Repair DNS, or add '{addresses[0]} {host}' to /etc/hosts on every node."
    return warn_if(took >= SLOW_DNS, "name", text, advice)


def _without_repeats(texts: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(texts))


def check_ports(endpoint: Endpoint | None, backend: CoordinationBackend) -> Iterator[Finding]:
    """Check that this node can connect to the store."""
    with suppress(RendezvousError):
        backend.get_state()  # if this node is to host the store, it opens the port now
    if endpoint is not None:
        yield from _one_is_enough(_check_port(address) for address in endpoint.addresses)


def _check_port(address: Address) -> Finding:
    try:
        dial(address.host, address.port, TIMEOUT).close()
    except OSError as error:
        return Finding(
            level="failure",
            check="port",
            text=f"This node cannot connect to {address}: {error.strerror or error}.",
            advice="Start the server, or the node that hosts the backend. Check the port, and the firewall.",
        )
    return Finding(level="ok", check="port", text=f"This node can connect to {address}.")


def _one_is_enough(findings: Iterable[Finding]) -> list[Finding]:
    """Of several addresses one must work. Then the failure of another is a warning."""
    all_findings = list(findings)
    if all(finding.level == "failure" for finding in all_findings):
        return all_findings
    return [replace(finding, level="warning") if finding.level == "failure" else finding for finding in all_findings]


def address_of(handler: DynamicRendezvousHandler, nodes: int, local_addr: str | None) -> str:
    """The address that this node would have in a job."""
    return local_addr or handler.local_addr or own_address(handler.endpoint, shared=nodes > 1)


def check_address(handler: DynamicRendezvousHandler, nodes: int, local_addr: str | None) -> Iterator[Finding]:
    """Check the address that other nodes would use for this one."""
    address = address_of(handler, nodes, local_addr)
    check_own_address(address)
    yield _check_reverse_dns(address)

    if not is_loopback(address):
        yield from check_host_name(address, is_typed=bool(local_addr))
    elif nodes > 1:  # only a warning: all nodes may be on this machine
        yield Finding(
            level="warning",
            check="address",
            text=f"Only nodes on this machine can reach {address}.",
            advice="If there are others, use an endpoint that all can reach. If a tunnel leads to the backend, give "
            "torchrun --local-addr.",
        )


def _check_reverse_dns(address: str) -> Finding:
    """Warn if the reverse look-up of the address is slow. It may fail: torch waits for it, but needs no name."""
    took, _ = _look_up(lambda: socket.getnameinfo((address, 0), socket.NI_NAMEREQD))
    text = f"Other nodes reach this one at {address}. Reverse DNS for it took {duration(took)}."
    if took < SLOW_DNS:
        return Finding(level="ok", check="address", text=text)

    return Finding(
        level="warning",
        check="address",
        text=f"{text} torch waits for that at each connection between nodes.",
        advice=f"Add '{address} NAME' to /etc/hosts on every node (for IPv4 also '::ffff:{address} NAME'), or set "
        'RES_OPTIONS="timeout:1 attempts:1" for torchrun.',
    )


def check_host_name(address: str, *, is_typed: bool) -> Iterator[Finding]:
    """Check that the host's name leads to a useful address: gloo takes its address from there.

    Args:
        address: The address of this node.
        is_typed: The user has given it with ``--local-addr``.
    """
    if os.environ.get(GLOO_VARIABLE):
        return  # gloo then ignores the name
    cause = describe_useless_host_name()
    if not cause:
        return  # the name leads to an address that other machines can use

    # The user must set the variable if no interface is known to have the address, or if --local-addr is given.
    # Otherwise the launcher sets it.
    text = f"{cause}, so gloo would fail between machines."
    interface = interface_of(address)
    if interface is None or is_typed:
        advice = f"If the script uses gloo on several machines, set {GLOO_VARIABLE}={interface or 'INTERFACE'}."
        yield Finding(level="warning", check="address", text=text, advice=advice)
    else:
        remedy = f"In a job on several machines, the launcher sets {GLOO_VARIABLE}={interface}."
        yield Finding(level="ok", check="address", text=f"{text} {remedy}")


def _look_up[T](question: Callable[[], T]) -> tuple[float, T | OSError]:
    """Return the seconds that DNS took, and its answer or the error."""
    began = monotonic()
    try:
        answer = ask_dns(question, DNS_TIMEOUT)
    except OSError as error:
        return monotonic() - began, error
    return monotonic() - began, answer
