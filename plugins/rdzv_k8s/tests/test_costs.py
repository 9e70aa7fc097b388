"""How many requests the steps of a round take."""

from __future__ import annotations

import random

import pytest
from rdzv_k8s.lease import LARGEST_DATA
from rdzv_testing.conformance import Waiting, eventually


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
