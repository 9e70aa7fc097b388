"""What nodes restore after the store has lost data, and what they must not bring back (rules 10 and 13)."""

from __future__ import annotations

import pytest

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.events import RegisterRepublished
from rdzv_engine.wire import decode_record
from tests.engine.node.hall import RUN, Hall, Puppet


def start_job(hall: Hall, names: str) -> list[Puppet]:
    """Start a node for each letter, and let them form a round. The first one leads."""
    nodes = [hall.node(name, len(names), len(names)) for name in names]
    joins = [node.join() for node in nodes]
    hall.advance(30)
    assert all(join.result(0) for join in joins)
    return nodes


def has_pages(hall: Hall) -> bool:
    return hall.back_door.page(hall.register.round_id, 0) is not None


def restart_store_empty(hall: Hall, leader: Puppet, other: Puppet) -> None:
    """The leader gets its lease back, but the other node, which has no pages, restores the register."""

    def let_other_go_first(call):
        if call.name == "get_state" and hall.register is None:
            other.session.replica.read_soon()
            other.go()

    entry = hall.back_door.roster().records[0]
    hall.store.wipe()
    hall.back_door.announce(entry.node_id, decode_record(entry.record).seq, entry.record, 15.0)
    leader.before = let_other_go_first
    while hall.register is None:
        leader.session.replica.read_soon()
        leader.go()

    assert leader.session.lease.tenure is not None
    assert not any(isinstance(event, RegisterRepublished) for event in leader.events)


def test_the_leader_publishes_the_pages_once_after_each_loss():
    hall = Hall()
    leader, other = start_job(hall, "ab")
    leader.count()

    for _ in range(2):
        restart_store_empty(hall, leader, other)
        hall.advance(60)

        assert has_pages(hall)
        assert leader.count()["publish"] == 1
        assert hall.register.round == 1
        assert not hall.register.must_restart


def test_a_healthy_run_publishes_its_pages_only_once():
    """An outage and a new leader look most like a loss of data."""
    hall = Hall()
    leader, other = start_job(hall, "ab")

    hall.store.cut()
    hall.pushes = False
    hall.advance(20)
    hall.store.mend()
    hall.pushes = True
    hall.advance(60)

    for node in (leader, other):
        node.session.lease.decline("the test wants a new leader")
        hall.advance(600)

    assert leader.count()["publish"] == 1
    assert other.count()["publish"] == 0


def test_a_job_goes_on_while_the_store_refuses_the_lost_pages(monkeypatch):
    def refuse(*_):
        raise RendezvousConnectionError("The store is full.")

    hall = Hall()
    leader, other = start_job(hall, "ab")
    with monkeypatch.context() as patch:
        patch.setattr(leader.backend, "publish", refuse)
        restart_store_empty(hall, leader, other)
        hall.advance(600)
        assert leader.session.failure is None
        assert not hall.register.must_restart

    hall.advance(60)
    assert has_pages(hall)


def test_the_leader_keeps_the_newest_record_if_the_store_shows_an_older_one():
    hall = Hall()
    leader, other = start_job(hall, "ab")
    while_in_round = hall.store.snapshot()
    other.join()
    hall.settle()

    other.cut = True  # so it cannot announce again that it has left the round
    hall.store.restore(while_in_round)
    leader.join()
    hall.advance(1)

    assert hall.register.round == 2


@pytest.mark.parametrize("history_ttl", [0.0, 1000.0], ids=["no history", "history"])
@pytest.mark.parametrize("later_jobs", ["c", "cd"], ids=["the next job", "the job after the next"])
def test_a_frozen_node_obeys_the_end_of_a_later_job(later_jobs, history_ttl):
    """It cannot tell that end from one in an old snapshot. If it restored its register, its job would run again."""
    hall = Hall()
    hall.history_ttl = history_ttl
    finishing, frozen = start_job(hall, "ab")

    def finish(node):
        node.close()
        hall.settle()
        node.leave()
        hall.settle()

    frozen.over = True
    finish(finishing)
    for name in later_jobs:
        finish(*start_job(hall, name))
    last_end = hall.store.peek(RUN)

    frozen.over = False
    hall.advance(30)

    assert frozen.session.follower.news.closed is not None
    assert hall.store.peek(RUN) == last_end
