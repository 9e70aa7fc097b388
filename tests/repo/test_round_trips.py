"""The proxy of the benchmark ``round_trips`` counts serial round trips, and not parallel ones."""

from __future__ import annotations

import socket
from contextlib import ExitStack

import pytest

from benchmarks.support.counting_proxy import CountingProxy

PATIENT = 60.0


@pytest.mark.parametrize(
    ("script", "chain"),
    [
        ("ask:0 answer:0", 1),
        ("ask:0 answer:0 ask:0 answer:0 ask:0 answer:0", 3),
        ("ask:0 ask:0 answer:0", 1),  # a request that needs no answer
        ("ask:0 ask:1 answer:0 answer:1", 1),
        ("ask:1 ask:0 answer:0 ask:0 answer:1", 2),  # node 1 waits for the second request of node 0
    ],
)
def test_the_proxy_finds_the_longest_chain(script, chain):
    with ExitStack() as stack:
        store = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        store.settimeout(PATIENT)
        proxy = CountingProxy(store.getsockname()[1], nodes=2, latency=0)
        connections = []
        for endpoint in stack.enter_context(proxy.serving()):
            host, port = endpoint.split(":")
            at_node = stack.enter_context(socket.create_connection((host, int(port)), PATIENT))
            at_store = stack.enter_context(store.accept()[0])
            at_store.settimeout(PATIENT)
            connections.append({"ask": (at_node, at_store), "answer": (at_store, at_node)})
        assert [node.chain for node in proxy.nodes] == [1, 1], "connecting is one round trip"

        before = proxy.level_chains()
        for step in script.split():
            kind, node = step.split(":")
            sender, receiver = connections[int(node)][kind]
            sender.sendall(b"!")
            assert receiver.recv(1) == b"!"

        assert proxy.nodes[int(node)].chain - before == chain
