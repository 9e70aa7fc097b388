"""Which client gets which message, and which commands that saves."""

from __future__ import annotations

import pytest
from rdzv_testing.conformance import Waiting, eventually
from redis.asyncio import Connection

from rdzv_core.backend import Audience

LONG = 60.0
ODD = "a b,ü*"
AUDIENCE = Audience(first="first", group="grüp", readers=[[], ["first", ODD]])


@pytest.fixture(params=[2, 3], ids=["RESP2", "RESP3"])
def node(request, connect, valkey):
    """Make a client that has announced a node, and has found the register empty."""

    def node(node_id, *, waits_first=False):
        client = connect(valkey.endpoint, redis_protocol=request.param)
        if waits_first:
            client.wait_state(None, 0.0)
        client.announce(node_id, 1, b"", LONG, lead=False)
        assert client.wait_state(None, 0.0) is None
        return client

    return node


@pytest.mark.parametrize("waits_first", [False, True])
def test_member_is_woken_only_after_rank_0_writes_and_gets_its_page_pushed(backend, node, raw, waits_first):
    first, member, spare = node("first"), node(ODD, waits_first=waits_first), node("spare")
    backend.publish(AUDIENCE.group, [b"zero", b"@1 \r\n"], LONG)

    token = backend.set_state_for(b"round", None, AUDIENCE)[1]
    assert first.wait_state(None, LONG) == (b"round", token)
    assert member.wait_state(None, 0.1) is None

    released = first.set_state(b"address", token)[:2]
    assert member.wait_state(None, LONG) == spare.wait_state(None, LONG) == released

    # With the stored pages gone, a page can only come from the message.
    raw.delete(backend._keys.pages)
    assert member.page(AUDIENCE.group, 0) is member.page("grü", 1) is spare.page(AUDIENCE.group, 1) is None
    assert member.page(AUDIENCE.group, 1) == b"@1 \r\n"
    assert set(raw.hkeys(backend._keys.register)) == {b"state", b"token"}, "later writes send no pages"


def test_all_are_woken_if_rank_0_does_not_listen(backend, node):
    member = node(ODD)
    written = backend.set_state_for(b"round", None, AUDIENCE)
    assert member.wait_state(None, LONG) == written[:2]


def test_register_update_is_pushed_even_if_its_pages_are_missing(backend, node):
    first, member = node("first"), node(ODD)
    written = first.set_state(b"address", backend.set_state_for(b"round", None, AUDIENCE)[1])
    assert member.wait_state(None, LONG) == written[:2]


def test_wait_returns_the_leaders_last_write_before_reporting_its_departure(backend, node):
    member = node("member")
    backend.announce("leader", 1, b"", LONG)
    token = backend.set_state(b"its last decision")[1]
    backend.withdraw("leader", 2, LONG)
    assert member.wait_state(None, LONG) == (b"its last decision", token)
    assert Waiting(lambda: member.wait_state(token, 10 * LONG)).result() is None


def test_the_answer_to_the_first_announce_has_the_register(backend, connect, valkey, monkeypatch):
    monkeypatch.setattr("rdzv_redis.register._ANNOUNCE_SECONDS", LONG)
    written, late = backend.set_state(b"state"), connect(valkey.endpoint)
    monkeypatch.delattr("rdzv_redis.register.Register._read_whole")
    waiting = Waiting(lambda: late.wait_state(None, LONG))
    eventually("it waits", lambda: late._register._wait_wants_register)
    late.announce("late", 1, b"", LONG)
    assert waiting.result() == written[:2]


def test_leader_unsubscribes_during_a_burst_of_joins_and_resubscribes_afterwards(backend, raw):
    def listens():
        return raw.pubsub_numsub(backend._keys.live)[0][1]

    seen = backend.roster()
    assert backend.roster(seen.version, 0.01) is None
    for wave in range(2):
        for n in range(20):
            backend.announce(f"n{wave}-{n}", 1, b"", LONG)
        seen = backend.roster(seen.version, LONG).onto(seen)
    assert len(seen.records) == 40
    assert not listens()
    waiting = Waiting(lambda: backend.roster(seen.version, LONG))
    eventually("it listens again", listens)
    backend.announce("last", 1, b"", LONG)
    assert [entry.node_id for entry in waiting.result().records] == ["last"]


def test_a_node_subscribes_and_announces_in_one_packet(backend, monkeypatch):
    send, packets = Connection.send_packed_command, []
    monkeypatch.setattr(Connection, "send_packed_command", lambda *given, **_: packets.append(given[1]) or send(*given))
    backend.announce("n1", 1, b"", LONG)
    backend.wait_state(None, 0.0)
    assert [b"EVALSHA" in packet for packet in packets if backend._keys.channel_of("n1").encode() in packet] == [True]
