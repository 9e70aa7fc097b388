"""An internal error in the middle of a step must not leave a caller without an answer."""

from __future__ import annotations

import pytest

from rdzv_core.errors import RendezvousError
from tests.engine.runtime.handlers import HandlerCluster, HandlerNode


@pytest.fixture
def node(cluster: HandlerCluster, monkeypatch) -> HandlerNode:
    monkeypatch.setattr("rdzv_engine.runtime.runner.FAULT_PAUSE", 0)
    return cluster.node(1, 1)


def fail(*_: object) -> None:
    raise MemoryError


def test_a_join_fails_after_an_error_before_the_follower_has_noted_it(node: HandlerNode, monkeypatch):
    monkeypatch.setattr(node.handler._session.follower, "join", fail)

    with pytest.raises(RendezvousError, match="hit an internal error in tests: MemoryError"):
        node.handler.next_rendezvous()


def test_a_join_fails_after_an_error_once_the_node_has_become_a_member(node: HandlerNode, monkeypatch):
    monkeypatch.setattr("rdzv_engine.node.follower.following.Joined", fail)

    with pytest.raises(RendezvousError, match="hit an internal error in tests: MemoryError"):
        node.handler.next_rendezvous()
