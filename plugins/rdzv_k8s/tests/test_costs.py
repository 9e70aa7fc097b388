"""How many requests the steps of a round take."""

from __future__ import annotations

import random

import pytest
from rdzv_k8s.lease import LARGEST_DATA
from rdzv_testing.conformance import Waiting, eventually, together

from rdzv_core import DynamicRendezvousHandler
from rdzv_core.backend import Audience
from tests.engine.runtime.handlers import Stores


def test_a_follower_needs_two_requests_to_stay_alive(client):
    client().announce("leader", 1, b"", 600)
    follower = client()
    follower.announce("follower", 1, b"", 600)
    follower.keep_alive("follower", 1, 600)
    follower.announce("follower", 2, b"", 600)
    assert follower.api.requests == 6


def test_a_follower_that_watches_announces_with_one_request(client):
    client().announce("leader", 1, b"", 600)
    follower = client()
    Waiting(lambda: follower.wait_state(None, 600))

    def cost():
        before = follower.api.requests
        assert not follower.announce("follower", 1, b"", 600).leads
        return follower.api.requests - before

    eventually("its watch is open", cost, until=lambda requests: requests == 1)


@pytest.mark.parametrize(("size", "requests"), [(4000, 0), (8000, 1)])
def test_small_pages_come_with_the_register_until_the_next_keep_alive(client, size, requests):
    leader, follower, page = client(), client(), random.Random(0).randbytes(size)
    leader.announce("leader", 1, b"", 600)
    leader.publish("round", [page], 600)
    _, token, _ = leader.set_state(bytes(LARGEST_DATA))

    def cost(old_token):
        assert follower.wait_state(old_token, 600)
        before = follower.api.requests
        assert follower.page("round", 0) == page
        return follower.api.requests - before

    assert cost(None) == requests
    assert [follower.page("round", 1), follower.page("round", 32), follower.page("other", 0)] == [None] * 3
    leader.keep_alive("leader", 1, 600)
    leader.set_state(b"next", token)
    assert cost(token) == 1


def test_a_waiting_node_learns_the_number_of_nodes_without_a_request(client):
    leader, follower = client(), client()
    leader.announce("leader", 1, b"", 600)
    for number in range(9):
        follower.announce(f"node-{number}", 1, b"", 600)
    Waiting(lambda: leader.roster(leader.roster().version, 600))
    Waiting(lambda: follower.wait_state(None, 600))

    def is_free():
        before = follower.api.requests
        return (follower.count(), follower.api.requests) == (10, before)

    eventually("the watch brings it", is_free, every=0.1)


def test_the_announce_of_a_leader_renews_only_a_lease_that_is_short(client):
    leader = client()
    leader.announce("leader", 1, b"", 600)
    Waiting(lambda: leader.wait_state(None, 600))

    def cost():
        before = leader.api.requests
        assert leader.announce("leader", 1, b"", 600).leads
        return leader.api.requests - before

    eventually("its watch is open", cost, until=lambda requests: requests == 1, every=0.1)
    assert leader.announce("leader", 2, b"", 1000).lease_remaining > 600
    assert not leader.announce("leader", 3, b"", 1000, lead=False).leads


@pytest.mark.parametrize(("size", "wakes_members"), [(100, False), (8000, True)])
def test_a_new_round_wakes_the_members_only_if_they_must_read_their_page(client, size, wakes_members):
    leader, first, member, tool = (client() for _ in range(4))
    leader.announce("leader", 1, b"", 600)
    first.announce("first", 1, b"", 600, lead=False)
    member.announce("member", 1, b"", 600, lead=False)
    leader.publish("round", [random.Random(0).randbytes(size)], 600)

    _, token, _ = leader.set_state_for(b"round", None, Audience(first="first", group="round", readers=[]))
    assert first.wait_state(None, 600) == tool.wait_state(None, 600) == member.wait_state(None, 0) == (b"round", token)

    waiting = Waiting(lambda: member.wait_state(None, 600))
    if not wakes_members:
        assert waiting.blocks()
        first.set_state(b"address", token)
    assert waiting.result()[0] == (b"round" if wakes_members else b"address")


def test_a_member_that_was_not_woken_for_a_round_still_learns_that_the_leader_has_gone(client):
    leader, member = client(), client()
    leader.announce("leader", 1, b"", 600)
    member.announce("member", 1, b"", 600)
    member.wait_state(None, 0)
    leader.publish("round", [b"page"], 600)
    leader.set_state_for(b"round", None, Audience(first="leader", group="round", readers=[]))
    leader.withdraw("leader", 2, 600)
    _, token = Waiting(lambda: member.wait_state(None, 600)).result()
    assert Waiting(lambda: member.wait_state(token, 600)).result() is None


@pytest.mark.before_release
def test_a_later_round_of_64_nodes_needs_few_requests(client):
    backends, options = [client() for _ in range(64)], {"lock_files": False, "keep_alive_interval": 3600}
    nodes = [
        DynamicRendezvousHandler.from_backend("run", None, each, 64, 64, "host", stores=Stores(), options=options)
        for each in backends
    ]

    try:
        together([node.next_rendezvous for node in nodes])
        before = sum(each.api.requests for each in backends)

        together([node.next_rendezvous for node in nodes])
        assert 1 < (sum(each.api.requests for each in backends) - before) / 64 <= 3.5
    finally:
        for node in nodes:
            node.leave("the test is over")


def test_rounds_leave_no_leases_behind(namespace, client):
    leader, token = client(), None
    leader.announce("leader", 1, b"", 600)
    for group in "abcde":
        leader.publish(group, [b"page"], 600)
        _, token, _ = leader.set_state_for(b"round", token, Audience(first="leader", group=group, readers=[]))
        assert sum("-pages-" in name for name in namespace.lease_names()) <= 2
    client().publish("next", [b"page"], 600)
    for keep in (600, 700):  # a renewal does not make a group newer
        leader.keep_alive("leader", 1, 600, keep=keep, group="e")
    assert [leader.page(group, 0) for group in ("d", "e", "next")] == [None, b"page", b"page"]


def test_a_long_list_comes_in_parts(client, monkeypatch):
    monkeypatch.setattr("rdzv_k8s.leases._LIST_LIMIT", 2)
    writer, reader = client(), client()
    for name in "abcde":
        writer.announce(name, 1, b"", 600)
    assert [entry.node_id for entry in reader.roster().records] == [*"abcde"]
    assert reader.api.requests == 3
