"""Finds out from this machine whether nodes can meet at a store: the checks of ``rdzv doctor``.

They use the store as a job does, so they also find missing rights. What only a backend knows, it says itself in
:meth:`rdzv_core.backend.CoordinationBackend.examine`.
"""

from __future__ import annotations

import json
import secrets
import socket
import sys
from argparse import ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import asdict, replace
from statistics import median
from time import monotonic, sleep
from typing import TypeVar

from rdzv_core.backend import CoordinationBackend, Finding
from rdzv_core.dialling import ask_dns, dial
from rdzv_core.doctor.capacity import check_capacity
from rdzv_core.doctor.paths import check_paths
from rdzv_core.endpoint import Address, Endpoint, is_loopback
from rdzv_core.errors import RendezvousError, visible
from rdzv_core.options import HANDLER_OPTIONS, read_options
from rdzv_core.runs import open_run
from rdzv_core.runtime.handler import DynamicRendezvousHandler
from rdzv_core.runtime.localhost import check_own_address, own_address
from rdzv_core.text import clean, show

__all__ = ["add_arguments", "diagnose", "run"]

SLOW_DNS = 0.5
"""Seconds from which a look-up is too slow."""
SLOW_CALL = 0.1
"""The same for a call to the store."""
DNS_TIMEOUT = 12.0
"""Seconds: a little more than the two attempts of five seconds that a resolver makes."""
TIMEOUT = 5.0
"""Seconds to connect, and to see a change."""
CALLS = 9
"""How many calls are timed."""
TTL = 15.0
WORKERS = 8
"""Workers per node, unless the user says: most machines for training have eight GPUs."""

T = TypeVar("T")


def add_arguments(parser: ArgumentParser) -> None:
    """Declare what ``rdzv doctor`` takes besides ``--endpoint``, ``--backend`` and ``--json``."""
    add = parser.add_argument
    add("--nodes", type=_count, default=2, metavar="N", help="how many nodes are to meet (default: %(default)s)")
    add("--nproc-per-node", type=_count, default=WORKERS, metavar="N", help="workers per node (default: %(default)s)")
    add("--local-addr", type=clean, metavar="ADDRESS", help="the address of this node, as for torchrun")
    add("--bootstrap-ports", metavar="FIRST-LAST", help="the ports of a job (default: RDZV_BOOTSTRAP_PORTS, or any)")
    add(
        "--peer",
        nargs="?",
        const="",
        type=clean,
        metavar="NAME",
        help="also test the paths to and from a second node that runs the same command; NAME tells pairs apart",
    )
    add("--wait", type=_count, default=300, metavar="SECONDS", help="for the second node (default: %(default)s)")


def _count(text: str) -> int:
    if not clean(text).isdecimal() or int(clean(text)) < 1:
        raise ArgumentTypeError(f"{show(text)} is not a whole number above 0")
    return int(clean(text))


def run(given: Namespace) -> int:
    """Do what ``rdzv doctor`` does. Return its exit status."""
    found = []
    for finding in _examine(given):
        found.append(finding)
        if not given.json:
            sys.stdout.write(f"{finding.level:<8} {finding.check:<11} {visible(finding.text)}\n")
            sys.stdout.write(f"{'':<20} {visible(finding.advice)}\n" if finding.advice else "")
            sys.stdout.flush()
    has_failed = any(finding.level == "failure" for finding in found)
    if given.json:
        sys.stdout.write(json.dumps([asdict(finding) for finding in found], indent=2) + "\n")
    else:
        if given.peer is None and not has_failed:
            sys.stdout.write("\nThe paths to other nodes were not tested: run this command with --peer on two nodes.")
        sys.stdout.write(f"\nNodes {'cannot' if has_failed else 'can'} meet here.\n")
    return int(has_failed)


def _examine(given: Namespace) -> Iterator[Finding]:
    config = {"bootstrap_ports": given.bootstrap_ports} if given.bootstrap_ports else {}
    ports = read_options(HANDLER_OPTIONS, config=config, environ={})["bootstrap_ports"]
    run_id = f"doctor-{secrets.token_hex(8)}"
    with open_run(given.endpoint, run_id, given.backend, nodes=given.nodes, hosts=True) as handler:
        ports = ports or handler.options["bootstrap_ports"]
        if given.peer is not None:
            _await_store(handler.backend, given.wait)
        has_failed = False
        for finding in diagnose(handler, given.nodes, given.local_addr):
            has_failed |= finding.level == "failure"
            yield finding
        yield from check_capacity(given.nodes, given.nproc_per_node, ports)
        if given.peer is not None and not has_failed:
            yield from _check_peer(given, _address_of(handler, given.nodes, given.local_addr), ports)


def _await_store(backend: CoordinationBackend, seconds: float) -> None:
    """The other node may be the one that hosts the store."""
    deadline, has_said = monotonic() + seconds, False
    while monotonic() < deadline:
        try:
            backend.get_state()
            return
        except RendezvousError as error:
            if getattr(error, "permanent", True):
                return  # the checks say why
            if not has_said:
                sys.stderr.write(f"Waiting up to {seconds} s for the store. {error}\n")
            has_said = True
        sleep(0.5)


def _check_peer(given: Namespace, address: str, ports: range | None) -> Iterator[Finding]:
    sys.stderr.write(f"Waiting up to {given.wait} s for the same command on a second node.\n")
    try:
        with open_run(given.endpoint, f"doctor-peer-{given.peer}", given.backend, nodes=2) as shared:
            yield from check_paths(shared.backend, address, ports, given.wait)
    except RendezvousError as error:
        yield Finding(level="failure", check="path", text=str(error))


def _address_of(handler: DynamicRendezvousHandler, nodes: int, local_addr: str | None) -> str:
    return local_addr or handler.local_addr or own_address(handler.endpoint, shared=nodes > 1)


def diagnose(handler: DynamicRendezvousHandler, nodes: int, local_addr: str | None = None) -> Iterator[Finding]:
    """Check the store of ``handler``, whose run must be a new one. The first check that fails is the last.

    Args:
        handler: Its node does not join.
        nodes: How many nodes are to meet.
        local_addr: The address of this node; None to find it as a job does.
    """
    backend, endpoint = handler.backend, handler.endpoint
    has_key = bool(handler.options["run_key"] or handler.options["run_key_file"])
    for check, findings in (
        ("name", _check_names(endpoint)),
        ("port", _check_ports(endpoint, backend)),
        ("address", _check_own_address(handler, nodes, local_addr)),  # first: slow DNS may fail torch's calls
        ("access", _check_access(backend)),
        ("server", _check_server(backend, nodes)),
        ("run key", _check_run_key(endpoint, handler.local_addr, has_key)),
        ("latency", _check_latency(backend)),
        ("round trip", _check_round_trip(backend)),
    ):
        has_failed = False
        try:
            for finding in findings:
                has_failed |= finding.level == "failure"
                yield finding
        except RendezvousError as error:
            has_failed = True
            yield Finding(level="failure", check=check, text=str(error))
        if has_failed:
            return


# --- the network ------------------------------------------------------------------------------------------------


def _check_names(endpoint: Endpoint | None) -> Iterator[Finding]:
    hosts = dict.fromkeys(address.host for address in endpoint.addresses) if endpoint else ()
    yield from _one_is_enough(_check_name(host) for host in hosts)


def _check_name(host: str) -> Finding:
    took, answer = _look_up(lambda: socket.getaddrinfo(host, None, type=socket.SOCK_STREAM))
    if not isinstance(answer, list):
        return Finding(
            level="failure",
            check="name",
            text=f"This node does not find the name '{host}': {answer.strerror or answer}.",
            advice="Correct the name, or give an IP address.",
        )
    addresses = [*dict.fromkeys(str(entry[4][0]) for entry in answer)]
    if addresses == [host]:
        return Finding(level="ok", check="name", text=f"{host} is an address, and needs no DNS.")
    text = f"The name '{host}' leads to {', '.join(addresses)}. DNS took {_duration(took)}."
    if took < SLOW_DNS:
        return Finding(level="ok", check="name", text=text)
    advice = f"Each connection waits for this. Repair DNS, or add '{addresses[0]} {host}' to /etc/hosts on every node."
    return Finding(level="warning", check="name", text=text, advice=advice)


def _check_ports(endpoint: Endpoint | None, backend: CoordinationBackend) -> Iterator[Finding]:
    with suppress(RendezvousError):
        backend.get_state()  # if this node is to host the store, it opens the port now
    yield from _one_is_enough(_check_port(address) for address in (endpoint.addresses if endpoint else ()))


def _check_port(address: Address) -> Finding:
    try:
        dial(address.host, address.port, TIMEOUT).close()
    except OSError as error:
        return Finding(
            level="failure",
            check="port",
            text=f"This node cannot connect to {address}: {error.strerror or error}.",
            advice="Start the server, or the node that hosts the store. Check the port, and the firewall.",
        )
    return Finding(level="ok", check="port", text=f"This node can connect to {address}.")


def _one_is_enough(findings: Iterable[Finding]) -> list[Finding]:
    """Of several addresses one must work. Then the failure of another is a warning."""
    found = [*findings]
    works = any(finding.level != "failure" for finding in found)
    return [replace(one, level="warning") if works and one.level == "failure" else one for one in found]


def _check_own_address(handler: DynamicRendezvousHandler, nodes: int, local_addr: str | None) -> Iterator[Finding]:
    own = _address_of(handler, nodes, local_addr)
    check_own_address(own)
    took, _ = _look_up(lambda: socket.getnameinfo((own, 0), socket.NI_NAMEREQD))
    text = f"Other nodes reach this one at {own}. Reverse DNS for it took {_duration(took)}."
    if took < SLOW_DNS:
        yield Finding(level="ok", check="address", text=text)
    else:
        yield Finding(
            level="warning",
            check="address",
            text=f"{text} torch waits for that at each connection between nodes.",
            advice=f"Add '{own} NAME' to /etc/hosts on every node (for IPv4 also '::ffff:{own} NAME'), or set "
            'RES_OPTIONS="timeout:1 attempts:1" for torchrun.',
        )
    if nodes > 1 and is_loopback(own):
        yield Finding(
            level="warning",
            check="address",
            text=f"Only nodes on this machine can reach {own}.",
            advice="If there are others, use an endpoint that all can reach. If a tunnel leads to the store, give "
            "torchrun --local-addr.",
        )


def _look_up(question: Callable[[], T]) -> tuple[float, T | OSError]:
    """Return the seconds that DNS took, and its answer or the error."""
    began = monotonic()
    try:
        answer = ask_dns(question, DNS_TIMEOUT)
    except OSError as error:
        return monotonic() - began, error
    return monotonic() - began, answer


# --- the store --------------------------------------------------------------------------------------------------


def _check_access(backend: CoordinationBackend) -> Iterator[Finding]:
    backend.get_state()
    yield Finding(
        level="ok", check="access", text=f"The store answers, and lets this node in (backend '{backend.name}')."
    )


def _check_server(backend: CoordinationBackend, nodes: int) -> Iterator[Finding]:
    yield from backend.examine(nodes)


def _check_run_key(endpoint: Endpoint | None, own: str, has_key: bool) -> Iterator[Finding]:
    is_open = bool(own) and not is_loopback(own)  # a store at localhost may be open to others
    if has_key:
        yield Finding(level="ok", check="run key", text="Nodes ignore what others write, because a run key is set.")
    elif endpoint is not None and (is_open or not endpoint.is_loopback):
        yield Finding(
            level="warning",
            check="run key",
            text="No run key is set: whoever may write to the store can join a job and become its rank 0.",
            advice="Give each job a random RDZV_RUN_KEY, the same on all its nodes. 'openssl rand -hex 32' makes one.",
        )


def _check_latency(backend: CoordinationBackend) -> Iterator[Finding]:
    times = []
    for _ in range(CALLS):
        began = monotonic()
        backend.get_state()
        times.append(monotonic() - began)
    took = median(times)
    text = f"A call to the store takes {_duration(took)}, the median of {CALLS}."
    if took < SLOW_CALL:
        yield Finding(level="ok", check="latency", text=text)
    else:
        advice = "Use a store that is nearer or less busy: a node makes several calls before it can start."
        yield Finding(level="warning", check="latency", text=text, advice=advice)


def _check_round_trip(backend: CoordinationBackend) -> Iterator[Finding]:
    """Do what the nodes of a job do. If a step fails, what was written expires."""
    node = "doctor"
    backend.announce(node, 1, b"record", TTL)
    backend.set_state(b"register")
    backend.publish("group", [b"page"], TTL)
    backend.remember(b"entry", TTL)
    held = backend.wait_state(None, TIMEOUT)
    page = backend.page("group", 0)
    is_known = backend.keep_alive(node, 1, TTL).known
    roster = backend.roster()
    backend.withdraw(node, 2, TTL)
    backend.forget()
    if held and held[0] == b"register" and page == b"page" and is_known and roster and roster.records:
        yield Finding(level="ok", check="round trip", text="A node joined a trial run, and left it.")
    else:
        yield Finding(
            level="failure",
            check="round trip",
            text="The store lost what a trial run had just written.",
            advice="Check that it does not evict keys, and that reads and writes reach the same server.",
        )


def _duration(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds >= 1 else f"{seconds * 1000:.1f} ms"
