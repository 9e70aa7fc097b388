"""Real handlers form a round while the primary is killed. Its replicas lack the last write of the register."""

from __future__ import annotations

import threading
from contextlib import ExitStack

import pytest
from rdzv_redis.keys import RunKeys
from rdzv_testing.conformance import Waiting

from rdzv_engine.runtime.handler import DynamicRendezvousHandler
from rdzv_engine.wire import decode_register
from tests.engine.runtime.handlers import Stores

from .deployments import PATIENCE, Cluster, Sentinels

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

NODES = 3
OPTIONS = {"keep_alive_interval": 1, "keep_alive_max_attempt": 300, "bootstrap_timeout": 300}
"""No timeout ends the round while the test waits for it."""


class Loss(Stores):
    """Keeps one write of a round from the replicas, and holds the nodes at their next step.

    Args:
        lost: "round" for the leader's write, "address" for that of rank 0.
    """

    def __init__(self, servers, run_id, lost, number):
        super().__init__()
        self.servers, self.run_id, self.lost, self.number = servers, run_id, lost, number
        self.replicas = []
        self.reached, self.released = threading.Event(), threading.Event()

    def is_lost(self, state):
        register = state and decode_register(state)
        return bool(register and register.round == self.number and (self.lost == "round" or register.rank_0_address))

    def watch(self, backend):
        write = backend._register.write

        def stall_and_write(script, state, *rest):
            if not self.replicas and self.is_lost(state):
                self.replicas = self.servers.stall_replicas(self.servers.primary(self.run_id))
            return write(script, state, *rest)

        backend._register.write = stall_and_write
        return backend

    def host(self, assignment):
        self.hold("round", assignment)
        return super().host(assignment)

    def connect(self, assignment, address):
        self.hold("address", assignment)
        return super().connect(assignment, address)

    def hold(self, written, assignment):
        if (written, assignment.round) == (self.lost, self.number):
            self.reached.set()
            self.released.wait()

    def has_write(self, server):
        with self.servers.admin(server).client() as client:
            if isinstance(self.servers, Cluster):
                client.readonly()
            return self.is_lost(client.hget(RunKeys(run_id=self.run_id).register, "state"))

    def kill(self, primary):
        assert self.has_write(primary)
        primary.kill()
        assert {self.has_write(replica) for replica in self.replicas} == {False}
        for replica in self.replicas:
            self.servers.ask(replica, "CONFIG", "SET", "masterauth", "peer")


def meet(handlers, meanwhile=lambda: None):
    """All nodes return from the same round, with the same store. Return the number of the round."""
    joining = [Waiting(handler.next_rendezvous) for handler in handlers]
    meanwhile()
    infos = [waiting.result(within=PATIENCE) for waiting in joining]
    assert sorted((info.rank, info.world_size) for info in infos) == [(rank, NODES) for rank in range(NODES)]
    assert len({info.store for info in infos}) == 1
    return infos[0].store[0]


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("lost", "number"),
    [
        ("round", 1),
        pytest.param("round", 2, marks=pytest.mark.exhaustive),
        pytest.param("address", 1, marks=pytest.mark.exhaustive),
        pytest.param("address", 2, marks=pytest.mark.exhaustive),
    ],
)
@pytest.mark.parametrize("kind", [Sentinels, Cluster])
def test_all_nodes_agree_on_the_round_after_a_failover_loses_a_write(kind, lost, number, connect, run_id):
    with kind() as servers, ExitStack() as stack:
        loss = Loss(servers, run_id, lost, number)
        handlers = [
            DynamicRendezvousHandler.from_backend(
                run_id,
                None,
                loss.watch(connect(servers.url())),
                NODES,
                NODES,
                "127.0.0.1",
                options=OPTIONS,
                stores=loss,
            )
            for _ in range(NODES)
        ]
        for handler in handlers:
            stack.callback(handler.leave, "the test is over", 1.0)
        stack.callback(loss.released.set)

        def fail_over():
            assert loss.reached.wait(PATIENCE)
            servers.fail_over(run_id, loss.kill)
            loss.released.set()

        for _ in range(1, number):
            meet(handlers)
        after_loss = meet(handlers, fail_over)
        assert meet(handlers) > after_loss >= number
