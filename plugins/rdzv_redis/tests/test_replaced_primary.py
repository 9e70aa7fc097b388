"""A primary that the Sentinels may have replaced gets no round. Sentinels that are down do not prevent one."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
from rdzv_redis import RedisServer
from rdzv_redis.refusals import Obstacle, Then
from rdzv_redis.sentinels import View, _NoService, is_confirmed
from rdzv_testing.proxy import FaultProxy

from rdzv_core.backend import Audience
from rdzv_core.endpoint import Address

from .calls import admin, hasty, said
from .deployments import Sentinel, until, valkey_binary

OURS, REPLICA, STRANGER = (Address(host=host, port=1) for host in "abc")

VIEWS = {
    "ours": {"primary": OURS, "replicas": (REPLICA,), "epoch": 0},
    "ours+quorum": {"primary": OURS, "replicas": (REPLICA,), "epoch": 0, "has_quorum": True},
    "replaced": {"primary": REPLICA, "replicas": (OURS,), "epoch": 1},
    "foreign": {"primary": STRANGER, "epoch": 9},
}
FAILURES = {
    "silent": TimeoutError(),
    "down": ConnectionRefusedError(),
    "unconfigured": _NoService("no such service", Then.GIVE_UP),
    "locked": Obstacle("wrong password", Then.GIVE_UP),
}


@pytest.mark.parametrize(
    ("sentinels", "confirmed"),
    [
        ("ours ours silent", True),
        ("ours silent silent", False),
        ("ours+quorum silent silent", False),  # its quorum is stale for seconds after a cut
        ("ours locked locked", False),
        ("ours+quorum silent", True),
        ("ours silent", False),
        ("down silent", False),
        ("silent", False),
        ("ours down", True),
        ("ours down down", True),
        ("ours down silent", True),
        ("down", True),
        ("unconfigured", True),
        ("ours foreign down", True),
        ("ours replaced silent", False),
        ("replaced down down", False),
    ],
)
def test_primary_is_confirmed_unless_the_sentinels_may_have_replaced_it(sentinels, confirmed):
    answers = {n: FAILURES.get(word) or View(id=n, **VIEWS[word]) for n, word in enumerate(sentinels.split())}
    assert is_confirmed(OURS, answers) == confirmed


@pytest.fixture
def ways(valkey):
    """The proxies in front of three Sentinels."""
    with ExitStack() as ends:
        sentinels = [ends.enter_context(Sentinel(binary=valkey_binary())) for _ in range(3)]
        for sentinel in sentinels:
            admin(sentinel, "SENTINEL", "MONITOR", "jobs", valkey.host, valkey.port, 2)
        yield [ends.enter_context(FaultProxy(sentinel.host, sentinel.port)) for sentinel in sentinels]


def form_round(backend) -> None:
    token = (backend.get_state() or (None, None))[1]
    assert backend.set_state_for(b"round", token, Audience(first="a", group="g", readers=[["a"]]))[2]


def test_no_round_forms_while_most_sentinels_are_silent_but_one_does_if_they_are_down(ways, connect):
    node = connect(f"redis+sentinel://{','.join(way.endpoint for way in ways)}/jobs")
    node.count()

    for way in ways[1:]:
        way.half_open()
    with hasty(node):
        until("it says why", lambda: "too few Sentinels confirm" in said(lambda: form_round(node)))
    assert node.get_state() is None

    for way in ways:
        way.die()
    until("the round forms", lambda: not said(lambda: form_round(node)))


def test_a_node_follows_the_sentinels_to_the_new_primary_before_it_forms_a_round(valkey, connect):
    with RedisServer(binary=valkey_binary()) as old, Sentinel(binary=valkey_binary()) as sentinel:
        admin(sentinel, "SENTINEL", "MONITOR", "jobs", old.host, old.port, 1)
        node = connect(f"redis+sentinel://{sentinel.endpoint}/jobs")
        node.count()

        admin(sentinel, "SENTINEL", "REMOVE", "jobs")
        admin(sentinel, "SENTINEL", "MONITOR", "jobs", valkey.host, valkey.port, 1)
        admin(old, "ACL", "SETUSER", "default", "-del")  # it fails the trial write, so that the node need not wait
        form_round(node)

        assert connect(old.endpoint).get_state() is None
        assert connect(valkey.endpoint).get_state()[0] == b"round"
