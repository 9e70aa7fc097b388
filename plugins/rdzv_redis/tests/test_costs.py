"""What a call costs: commands counted by the server, bytes by a proxy."""

from __future__ import annotations

import uuid
from contextlib import contextmanager

import pytest
import redis
from rdzv_testing.conformance import Waiting, eventually, together
from rdzv_testing.proxy import FaultProxy

LONG = 60.0


class Counter:
    """Counts the commands of clients, without those inside scripts, and the bytes in both directions."""

    def __init__(self, client, proxy):
        self.client = client
        self.proxy = proxy
        self.commands = {}
        self.bytes = 0

    def _commands(self):
        stats = self.client.info("commandstats")
        counted = {name.removeprefix("cmdstat_"): value["calls"] for name, value in stats.items()}
        outside = ("evalsha", "eval", "subscribe", "unsubscribe", "ping", "hello", "auth", "select", "client|setinfo")
        return {name: counted.get(name, 0) for name in outside} | {"all": sum(counted.values())}

    def count(self, name):
        """How often the server has run a command."""
        return self._commands()[name]

    @contextmanager
    def __call__(self):
        before, moved = self._commands(), self.proxy.to_server + self.proxy.to_client
        yield
        after = self._commands()
        self.commands = {name: after[name] - before[name] for name in after if after[name] != before[name]}
        self.bytes = self.proxy.to_server + self.proxy.to_client - moved


@pytest.fixture
def proxy(own_server):
    with FaultProxy(own_server.host, own_server.port) as proxy:
        yield proxy


@pytest.fixture
def counting(own_server, proxy):
    """Measures what the block in ``with counting():`` costs. ``overhead`` is the commands of the measuring itself."""
    with redis.Redis(host=own_server.host, port=own_server.port) as client:
        counter = Counter(client, proxy)

        # Measure an empty block twice. The first time opens the connection, so the second has only our own INFO.
        with counter():
            pass
        with counter():
            pass
        counter.overhead = counter.commands.pop("all")
        yield counter


def calls(counting):
    """Our commands by name. EVALSHA counts once, whatever the script does."""
    return {name: count for name, count in counting.commands.items() if name != "all"}


@pytest.fixture
def node(connect, proxy):
    """A backend that has used every script once, with a run id as long as a UUID."""
    backend = connect(proxy.endpoint, run=str(uuid.uuid4()))
    backend.set_state(b"state")
    backend.publish("g" * 16, [b"page"], LONG)
    backend.announce("node-0123456789ab", 1, b"x" * 300, LONG)
    backend.announce("other", 1, b"x" * 300, LONG)
    backend.withdraw("other", 2, LONG)
    backend.keep_alive("node-0123456789ab", 1, LONG)
    backend.roster()
    return backend


def test_connecting_does_not_read_the_metadata_of_redis_py(backend, monkeypatch):
    """That would cost a launch more than its first connection does."""
    monkeypatch.setattr("redis.utils.get_lib_version", lambda: pytest.fail("it was read"))
    assert backend.count() == 0


def test_connecting_sends_nothing_but_hello_and_the_first_call(proxy, counting, connect):
    backend = connect(proxy.endpoint)
    with counting():
        backend.get_state()
    assert counting.commands == {"hello": 1, "all": 2 + counting.overhead}


@pytest.mark.parametrize(
    "call",
    [
        lambda b: b.announce("n1", 1, b"record", LONG),
        lambda b: b.keep_alive("node-0123456789ab", 1, LONG, keep=60.0, group="g"),
        lambda b: b.withdraw("n1", 1, LONG, keep=60.0),
        lambda b: b.set_state(b"state", "1.x"),
        lambda b: b.publish("h", [b"page"] * 8, LONG),
        lambda b: b.roster(),
    ],
    ids=["announce", "keep_alive", "withdraw", "set_state", "publish", "roster"],
)
def test_a_call_is_one_command(node, counting, call):
    with counting():
        call(node)
    assert calls(counting) == {"evalsha": 1}


@pytest.mark.parametrize("call", [lambda b: b.get_state(), lambda b: b.page("g", 0)], ids=["get_state", "page"])
def test_a_read_is_one_command(node, counting, call):
    with counting():
        call(node)
    assert counting.commands == {"all": 1 + counting.overhead}


@pytest.mark.parametrize("leads", [True, False], ids=["leader", "follower"])
def test_a_steady_keep_alive_is_cheap(node, counting, leads):
    node.keep_alive("node-0123456789ab", 1, LONG, lead=leads)
    with counting():
        answer = node.keep_alive("node-0123456789ab", 1, LONG, lead=leads, keep=60.0, group="g" * 16)
    assert answer.leads == leads
    assert counting.bytes <= (520 if leads else 400), f"{counting.bytes} bytes"


def test_wait_state_sends_no_commands_after_its_first_read(node, proxy, counting):
    token = node.get_state()[1]

    with counting():
        assert node.wait_state(token, 0.0) is None
    assert calls(counting) == {}
    assert counting.commands["all"] == 1 + counting.overhead, "its announce has subscribed; it reads once"

    for turn in range(3):
        with counting():
            waiting = Waiting(lambda token=token: node.wait_state(token, LONG))
            assert waiting.blocks()
            token = node.set_state(b"state %d" % turn, token)[1]
            assert waiting.result() == (b"state %d" % turn, token)
            assert node.wait_state(token, 0.2) is None
        assert calls(counting) == {"evalsha": 1}, "only the write"


def test_get_state_does_not_download_an_unchanged_register_again(node, counting):
    written = node.set_state(b"x" * 1000, node.get_state()[1])
    with counting():
        assert node.get_state() == written[:2]
    assert counting.bytes < 200
    counting.client.hset(node._keys.register, mapping={"token": "9.unheard", "state": "other"})
    assert node.get_state() == (b"other", "9.unheard")


def test_a_roster_wait_asks_once_for_each_change(node, counting):
    seen = node.roster()
    assert node.roster(seen.version, 0.01) is None

    with counting():
        before = counting.count("evalsha")
        waiting = Waiting(lambda: node.roster(seen.version, LONG))
        eventually("it has asked", lambda: counting.count("evalsha") > before)
        assert waiting.blocks()
    assert calls(counting) == {"evalsha": 1}

    with counting():
        node.announce("n2", 1, b"record", LONG)
        assert waiting.result() is not None
    assert calls(counting) == {"evalsha": 2}, "the announce, and the reading of it"


def test_a_burst_of_changes_is_read_in_few_commands(node, connect, proxy, counting, own_server):
    other = connect(own_server.endpoint, run=node._run_id)
    seen = node.roster()
    node.roster(seen.version, 0.01)
    for n in range(100):
        other.announce(f"burst-{n}", 1, b"record", LONG)
    with counting():
        assert len(node.roster(seen.version, LONG).onto(seen).records) == 101
    assert calls(counting) == {"evalsha": 1}


@pytest.mark.parametrize(("protocol", "connections"), [(3, 1), (2, 2)])
def test_leader_opens_a_fixed_number_of_connections_for_concurrent_calls(connect, proxy, protocol, connections):
    backend = connect(proxy.endpoint, redis_protocol=protocol)
    version = backend.roster().version
    waits = [Waiting(lambda: backend.wait_state(None, LONG)), Waiting(lambda: backend.roster(version, LONG))]
    assert all(wait.blocks() for wait in waits)
    together([lambda: backend.announce("n1", 1, b"", LONG), lambda: backend.set_state(b"state")] * 10)
    assert all(wait.result() for wait in waits)
    assert proxy.connections == connections


def test_a_round_costs_a_node_at_most_six_commands_and_two_kilobytes(connect, proxy, counting, own_server):
    """The calls of a session: announce, wait, read the page, read the register again, wait for the next round.

    The sizes are the usual ones: a record, a page of 8 members, a register.
    """
    run = str(uuid.uuid4())
    leader = connect(own_server.endpoint, run=run)
    leader.announce("leader", 1, b"x" * 120, LONG)
    leader.publish("a-round-id-12", [b"x" * 220], LONG)
    node = connect(proxy.endpoint, run=run)

    with counting():
        token = node.announce("node-0123456789ab", 1, b"x" * 120, LONG).token
        waiting = Waiting(lambda: node.wait_state(token, LONG))
        assert waiting.blocks()
    before = sum(calls(counting).values())
    spent, moved = counting.bytes, proxy.to_server + proxy.to_client

    leader.set_state(b"x" * 260)
    token = waiting.result()[1]
    with counting():
        assert node.page("a-round-id-12", 0) is not None
        assert node.get_state()[1] == token

    assert before + counting.commands["all"] - counting.overhead <= 6
    spent += proxy.to_server + proxy.to_client - moved
    assert spent <= 2000, "the message to it among them"
