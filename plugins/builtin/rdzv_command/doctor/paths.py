"""``rdzv doctor --peer``: two nodes find each other through the store, and connect to each other's ports.

Each node announces its record three times: with its ports, with what it has found, and when it has read the other's
findings.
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
from rdzv_engine.for_command import REACH_SECONDS, check_own_address, explain

MOST_PORTS = 32
"""Of a longer range, the first ports are tested: a job takes the first free ones."""
TTL = 15.0
"""Seconds after which a record expires without a keep-alive."""
PAUSE = 0.1
"""Seconds between two looks at the store."""


class _Node(msgspec.Struct, kw_only=True):
    """The record of one of the two nodes."""

    node_id: str
    address: str
    ports: Annotated[list[Annotated[int, msgspec.Meta(gt=0, lt=65536)]], msgspec.Meta(max_length=MOST_PORTS)]
    step: int = 0
    """How often the node has announced its record. The backend takes it as the version of the record."""
    findings: list[Finding] = []


def check_paths(backend: CoordinationBackend, address: str, ports: range | None, timeout: float) -> Iterator[Finding]:
    """Test the connections to and from a second node, which calls this function for the same run.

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
    with _answering(address, ports, node_id.encode()) as open_ports:
        own = _Node(node_id=node_id, address=address, ports=open_ports)
        try:
            # Step 1: learn the other node's ports, and connect to them.
            other = _exchange_next_step(backend, own, timeout)
            own.findings = list(_connect(address, other))
            yield from own.findings

            # Step 2: swap the findings, so that both nodes show both directions.
            other = _exchange_next_step(backend, own, timeout)
            yield from other.findings

            # Step 3: stay until the other node has read our findings. An error is harmless here: the other node may
            # have finished already, and taken a store with it that it hosted.
            with suppress(RendezvousError):
                _exchange_next_step(backend, own, timeout)
        finally:
            with suppress(RendezvousError):  # the record expires anyway
                next_version = own.step + 1
                backend.withdraw(node_id, next_version, TTL)


def _exchange_next_step(backend: CoordinationBackend, own: _Node, timeout: float) -> _Node:
    """Increase ``own.step``, and store ``own``. Return the other node's record once it has reached that step too."""
    own.step += 1
    backend.announce(own.node_id, own.step, msgspec.json.encode(own), TTL, lead=False)

    deadline = monotonic() + timeout
    while monotonic() < deadline:
        others = [node for node in _read_nodes(backend) if node.node_id != own.node_id]
        if len(others) > 1:
            raise RendezvousStateError("More than two nodes run this test. Give each pair a name: --peer NAME.")
        if others and others[0].step >= own.step:
            return others[0]

        has_met_before = own.step > 1
        if has_met_before and not others:
            raise RendezvousStateError("The other node has left the test. Run it again on both nodes.")

        sleep(PAUSE)
        backend.keep_alive(own.node_id, own.step, TTL, lead=False)
    raise RendezvousTimeoutError(
        f"No other node answered within {timeout:g} s. Run this command on two nodes with the same backend and run key."
    )


def _read_nodes(backend: CoordinationBackend) -> Iterator[_Node]:
    roster = backend.roster()
    if not roster:
        return
    for entry in roster.records:
        with suppress(msgspec.MsgspecError, ValueError):  # that is no record of a doctor
            yield msgspec.json.decode(entry.record, type=_Node)


@contextmanager
def _answering(address: str, ports: range | None, greeting: bytes) -> Iterator[list[int]]:
    """Listen on those of the ports that are free, and send ``greeting`` to each client. Yields these ports."""
    wanted_ports = ports[:MOST_PORTS] if ports else [0]  # with 0, the system chooses one
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        open_ports = []
        for port in wanted_ports:
            with suppress(OSError):  # the port is taken, and a job would skip it too
                listener = stack.enter_context(listen(address, port))
                listener.setblocking(False)
                selector.register(listener, selectors.EVENT_READ, data=listener)
                actual_port = listener.getsockname()[1]
                open_ports.append(actual_port)

        is_over = threading.Event()
        thread = threading.Thread(target=_answer, args=(selector, greeting, is_over.is_set), daemon=True)
        thread.start()

        # The stack unwinds in reverse order: it tells the thread to end, waits for it, and then closes the sockets.
        stack.callback(thread.join)
        stack.callback(is_over.set)
        yield open_ports


def _answer(selector: selectors.BaseSelector, greeting: bytes, is_over: Callable[[], bool]) -> None:
    while not is_over():
        for key, _ in selector.select(PAUSE):
            listener = key.data
            with suppress(OSError):  # the client reports that
                connection, _ = listener.accept()
                with connection:
                    connection.sendall(greeting)


def _connect(own: str, other: _Node) -> Iterator[Finding]:
    """Connect from the address ``own`` to all ports of the other node. Ports with the same result share a finding."""
    if not other.ports:
        text = f"{other.address} cannot listen on any of its ports."
        yield Finding(level="failure", check="path", text=text, advice="Choose bootstrap_ports that are free there.")

    # Try all ports at once: behind a firewall, each takes the whole timeout.
    with ThreadPoolExecutor(MOST_PORTS) as threads:
        try_port = partial(_try_port, own, other)
        problems = list(threads.map(try_port, other.ports))

    # A problem is a cause with its remedy. None stands for a port that works.
    ports_by_problem: dict[tuple[str, str] | None, list[int]] = {}
    for port, problem in zip(other.ports, problems, strict=True):
        ports_by_problem.setdefault(problem, []).append(port)

    for problem, ports in ports_by_problem.items():
        noun = "ports" if len(ports) > 1 else "port"
        where = f"{other.address} on {noun} {', '.join(map(str, ports))}"
        if problem is None:
            yield Finding(level="ok", check="path", text=f"{own} reaches {where}.")
        else:
            cause, remedy = problem
            yield Finding(level="failure", check="path", text=f"{own} cannot reach {where}: {cause}.", advice=remedy)


def _try_port(own: str, other: _Node, port: int) -> tuple[str, str] | None:
    """Return the cause and the remedy if the other node does not answer there."""
    try:
        with socket.create_connection((other.address, port), 2 * REACH_SECONDS) as connection:
            answer = connection.recv(64)
    except OSError as error:
        return explain(error, own, other.address)

    if answer != other.node_id.encode():  # as when two machines have the same address
        return explain(OSError("another program answers"), own, other.address)
    return None
