"""``rdzv doctor --peer``: two nodes find each other through the store, and connect to each other's ports.

Each announces a record three times: with its ports, with what it has found, and when it has read the other's findings.
"""

from __future__ import annotations

import secrets
import selectors
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from time import monotonic, sleep
from typing import Annotated

import msgspec

from rdzv_core.backend import CoordinationBackend, Finding
from rdzv_core.errors import RendezvousError, RendezvousStateError, RendezvousTimeoutError
from rdzv_core.kit.tcp_store import listen
from rdzv_engine.for_command import PROBE_SECONDS, check_own_address, explain

MOST_PORTS = 32
"""Of a longer range, the first ports are tested: a job takes the first free ones."""
TTL = 15.0
PAUSE = 0.1
"""Seconds between two looks at the store."""


class _Node(msgspec.Struct, kw_only=True):
    """The record of one of the two nodes."""

    node_id: str
    address: str
    ports: Annotated[list[Annotated[int, msgspec.Meta(gt=0, lt=65536)]], msgspec.Meta(max_length=MOST_PORTS)]
    step: int = 0
    findings: list[Finding] = []


def check_paths(backend: CoordinationBackend, address: str, ports: range | None, timeout: float) -> Iterator[Finding]:
    """Test the paths to and from the other node that does so in the run of ``backend``.

    Args:
        backend: Its run is for these two nodes only.
        address: The address of this node.
        ports: The ``bootstrap_ports`` of a job.
        timeout: Seconds to wait for the other node.

    Raises:
        RendezvousError: This node cannot listen, the other one did not come, or the store failed.
    """
    check_own_address(address)
    node_id = secrets.token_hex(8)
    with _answering(address, ports, node_id.encode()) as opened:
        own = _Node(node_id=node_id, address=address, ports=opened)
        try:
            other = _exchange(backend, own, timeout)
            own.findings = [*_connect(address, other)]
            yield from own.findings
            yield from _exchange(backend, own, timeout).findings
            with suppress(RendezvousError):  # the other node may be gone already, and with it a store that it hosted
                _exchange(backend, own, timeout)
        finally:
            with suppress(RendezvousError):
                backend.withdraw(node_id, own.step + 1, TTL)


def _exchange(backend: CoordinationBackend, own: _Node, timeout: float) -> _Node:
    """Announce the next step, and return the other node's record when it is as far."""
    own.step += 1
    backend.announce(own.node_id, own.step, msgspec.json.encode(own), TTL, lead=False)
    deadline = monotonic() + timeout
    while monotonic() < deadline:
        others = [node for node in _read_nodes(backend) if node.node_id != own.node_id]
        if len(others) > 1:
            raise RendezvousStateError("More than two nodes run this test. Give each pair a name: --peer NAME.")
        if others and others[0].step >= own.step:
            return others[0]
        if not others and own.step > 1:
            raise RendezvousStateError("The other node has left the test. Run it again on both nodes.")
        sleep(PAUSE)
        backend.keep_alive(own.node_id, own.step, TTL, lead=False)
    raise RendezvousTimeoutError(
        f"No other node answered within {timeout:g} s. Run this command on two nodes with the same backend and run key."
    )


def _read_nodes(backend: CoordinationBackend) -> Iterator[_Node]:
    roster = backend.roster()
    for entry in roster.records if roster else ():
        with suppress(msgspec.MsgspecError, ValueError):
            yield msgspec.json.decode(entry.record, type=_Node)


@contextmanager
def _answering(address: str, ports: range | None, word: bytes) -> Iterator[list[int]]:
    """Listen on those of the ports that are free, and send ``word`` to each client. Yields these ports."""
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        opened = []
        for port in (ports or (0,))[:MOST_PORTS]:
            with suppress(OSError):
                listener = stack.enter_context(listen(address, port))
                listener.setblocking(False)
                selector.register(listener, selectors.EVENT_READ, listener)
                opened.append(listener.getsockname()[1])
        is_over = threading.Event()
        thread = threading.Thread(target=_answer, args=(selector, word, is_over.is_set), daemon=True)
        thread.start()
        stack.callback(thread.join)
        stack.callback(is_over.set)
        yield opened


def _answer(selector: selectors.BaseSelector, word: bytes, is_over: Callable[[], bool]) -> None:
    while not is_over():
        for ready, _ in selector.select(PAUSE):
            with suppress(OSError), ready.data.accept()[0] as connection:
                connection.sendall(word)


def _connect(own: str, other: _Node) -> Iterator[Finding]:
    """Connect to all ports of the other node. Ports with the same result share a finding."""
    if not other.ports:
        text = f"{other.address} cannot listen on any of its ports."
        yield Finding(level="failure", check="path", text=text, advice="Choose bootstrap_ports that are free there.")
    ports_by_trouble: dict[tuple[str, str] | None, list[int]] = {}
    with ThreadPoolExecutor(MOST_PORTS) as threads:
        for port, trouble in zip(other.ports, threads.map(partial(_try_port, own, other), other.ports), strict=True):
            ports_by_trouble.setdefault(trouble, []).append(port)
    for trouble, ports in ports_by_trouble.items():
        where = f"{other.address} on port{'s' * (len(ports) > 1)} {', '.join(map(str, ports))}"
        if trouble is None:
            yield Finding(level="ok", check="path", text=f"{own} reaches {where}.")
        else:
            cause, remedy = trouble
            yield Finding(level="failure", check="path", text=f"{own} cannot reach {where}: {cause}.", advice=remedy)


def _try_port(own: str, other: _Node, port: int) -> tuple[str, str] | None:
    """Return the cause and the remedy if the other node does not answer there."""
    try:
        with socket.create_connection((other.address, port), 2 * PROBE_SECONDS) as connection:
            answer = connection.recv(64)
    except OSError as error:
        return explain(error, own, other.address)
    return None if answer == other.node_id.encode() else explain(OSError("another program answers"), own, other.address)
