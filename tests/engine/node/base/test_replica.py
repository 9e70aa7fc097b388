"""When a node's copy of the register shows that the store has lost data."""

from __future__ import annotations

import math

import pytest

from rdzv_engine.machine.state.register import Closed, Register
from rdzv_engine.machine.state.rules import Rules
from rdzv_engine.node.base.replica import Replica
from rdzv_engine.runtime.clock import Clock
from rdzv_engine.wire import encode_register

RULES = Rules(min_nodes=1, max_nodes=2, keep_alive_interval=5.0, ttl=15.0)
ENDED = Closed(by="n1", outcome="failed", reason="workers failed", at="noon")


def written(life: str, revision: int, *, after: str = "", writer: str = "n1", closed: Closed | None = None) -> Register:
    write_id = f"{writer}-{life}-{revision}"
    return Register(life=life, revision=revision, write_id=write_id, rules=RULES, previous_life=after, closed=closed)


FIRST, FIRST_CLOSED, SECOND = written("a", 1), written("a", 3, closed=ENDED), written("b", 1, after="a")


@pytest.mark.parametrize(
    ("seen", "found", "has_lost"),
    [
        pytest.param([FIRST], written("a", 2), False, id="a later revision"),
        pytest.param([written("a", 2)], FIRST, True, id="an earlier revision"),
        pytest.param([FIRST], written("a", 1, writer="n2"), True, id="the same revision, written again"),
        pytest.param([FIRST, FIRST_CLOSED], SECOND, False, id="the next life"),
        pytest.param([FIRST, FIRST_CLOSED, SECOND], FIRST_CLOSED, True, id="the life before, to a node of that life"),
        pytest.param([SECOND], FIRST_CLOSED, True, id="the life before, to a node of the next"),
    ],
)
def test_replica_detects_that_the_store_has_lost_data(seen: list[Register], found: Register, has_lost: bool):
    replica = Replica(Clock())
    for token, register in enumerate(seen):
        replica.adopt(encode_register(register), token)
        replica.remember_if_own_job()
    assert replica.data_loss_seen_at == -math.inf
    replica.adopt(encode_register(found), "another")
    assert (replica.data_loss_seen_at > -math.inf) is has_lost
