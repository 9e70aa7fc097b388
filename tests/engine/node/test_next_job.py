"""Only a live node can keep a job out (rule 10)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rdzv_core.errors import RendezvousClosedError, RendezvousGracefulExitError, RendezvousStateError
from rdzv_core.events import OtherJobFound, RoundDecided, RunClosed
from rdzv_engine.machine.jobs import Job
from rdzv_engine.machine.record import COMMAND_ATTRIBUTE, ORIGIN_ATTRIBUTE
from rdzv_engine.machine.register import Exclusion
from rdzv_engine.runtime.signed import SignedBackend
from rdzv_engine.wire import encode_register
from tests.engine.node.hall import RUN, Hall, Puppet


def start(
    hall: Hall, commands: str, size: int = 2, *, typed=False, key="", timeout=600.0, is_cut=False, **settings
) -> list[Puppet]:
    """Start a node for each letter, which stands for its command. Each has the promise of its join as ``joined``."""
    nodes = []
    for command in commands:
        node = hall.node(f"n{len(hall.nodes)}", size, size, has_run_key=bool(key), **settings)
        node.cut = is_cut
        origin = Job(port=1, program="train.py", arguments=command).origin if typed else ""
        node.describe(attrs={COMMAND_ATTRIBUTE: command * 8, ORIGIN_ATTRIBUTE: origin})
        if key:
            node.backend = SignedBackend(node.backend, RUN, key)
        node.joined = node.join(timeout)
        nodes.append(node)
    return nodes


def running(commands: str = "aa", size: int = 2, **how) -> tuple[Hall, list[Puppet]]:
    hall = Hall()
    nodes = start(hall, commands, size, **how)
    hall.advance(20)
    return hall, nodes


def end(hall: Hall, nodes: list[Puppet], how: str) -> None:
    if how == "killed at the barrier":
        nodes[1].join()
    if how == "success":
        nodes[0].close()
    hall.settle()
    for node in nodes:
        if how in ("left", "success"):
            node.leave()
        else:
            node.over = True
    hall.settle()


def rounds(nodes: list[Puppet]) -> set[int]:
    return {node.joined.result(0).assignment.round for node in nodes}


NEXT = {  # the commands of the first job, of the next one, its size and options, and its first round
    "the same command": ("aa", "aa", 2, {}, 2),
    "another command": ("aa", "bb", 2, {}, 1),
    "another command, after a job with a spare": ("aaa", "bb", 2, {}, 1),
    "another size": ("aa", "aaa", 3, {}, 1),
    "other keep-alives": ("aa", "aa", 2, {"interval": 4.0}, 1),
    "each node has its own arguments again": ("ab", "ba", 2, {}, 2),
    "each node has new arguments": ("ab", "cd", 2, {}, 1),
}


@pytest.mark.parametrize("typed", [False, True], ids=["backend", "override"])
@pytest.mark.parametrize("pause", [0, 100])
@pytest.mark.parametrize("how", ["left", "killed", "killed at the barrier"])
@pytest.mark.parametrize(("first", "then", "size", "options", "number"), NEXT.values(), ids=NEXT)
def test_whatever_comes_after_a_job_without_nodes_runs(first, then, size, options, number, how, pause, typed):
    hall, old = running(first, typed=typed)
    end(hall, old, how)
    hall.advance(pause)
    new = start(hall, then, size, typed=typed, **options)
    hall.advance(1 if how == "left" and len(first) == 2 else 30)
    assert rounds(new) == {number}
    assert not [e for _, e in hall.events if isinstance(e, RoundDecided) and e.round == 1 and e.left]


def test_a_dead_spare_gets_no_place_in_the_next_job():
    hall, old = running("aaa")
    end(hall, old, "killed")
    new = start(hall, "bb")
    new[0].dead = frozenset({"n0", "n1"})
    hall.advance(20)
    assert rounds(new) == {1}


def test_the_next_job_needs_no_pages_and_obeys_no_drain_of_the_last():
    hall, old = running()
    end(hall, old, "killed")
    hall.store.poke(RUN, encode_register(replace(hall.register, drained={"host-n2": Exclusion(reason="bad")})))
    hall.store._runs[RUN].pages.clear()
    new = start(hall, "bb", typed=True)
    hall.advance(40)
    assert rounds(new) == {1}


def test_the_first_node_of_the_next_job_waits_for_a_late_one():
    hall, old = running(typed=True)
    end(hall, old, "killed")
    new = start(hall, "b", typed=True)
    hall.advance(200)
    new += start(hall, "b", typed=True)
    hall.advance(1)
    assert rounds(new) == {1}


@pytest.mark.parametrize(
    ("first", "then", "said"),
    [
        ({"typed": True}, {"typed": True}, "To join them, start this node with their program and arguments"),
        ({}, {"size": 3}, "uses other settings"),
        ({}, {"interval": 4.0}, "uses other settings"),
        ({"key": "one"}, {"key": "two"}, r"at most 60 s \(closed_ttl\).*rdzv free"),
        ({"key": "one"}, {}, "RDZV_RUN_KEY"),
        ({}, {"key": "two"}, "RDZV_RUN_KEY"),
    ],
)
@pytest.mark.parametrize("timeout", [3, 600])
def test_a_live_job_keeps_another_out_and_is_not_disturbed(first, then, said, timeout):
    hall, _ = running(**first)
    before, new = hall.store.peek(RUN), start(hall, "bb", timeout=timeout, **then)
    hall.advance(17)
    for node in new:
        assert sum(isinstance(event, OtherJobFound) for event in node.events) == 1
        with pytest.raises(RendezvousStateError, match=said):
            node.joined.result(0)
    assert hall.store.peek(RUN) == before


def test_a_spare_with_its_own_arguments_goes_on_with_the_job():
    hall, old = running("a", 1)
    spare = start(hall, "b", 1)
    hall.advance(25)
    end(hall, old, "killed")
    hall.advance(30)
    assert rounds(spare) == {2}


def test_a_spare_with_its_own_arguments_ends_with_a_job_that_it_has_just_found():
    hall, old = running("ab")
    (spare,) = start(hall, "c")
    hall.advance(1)
    end(hall, old, "success")
    assert isinstance(spare.joined.exception(0), RendezvousGracefulExitError)


def test_a_stray_node_does_not_end_a_job_that_is_cut_off():
    hall, old = running()
    for node in old:
        node.cut = True
    start(hall, "b")
    hall.advance(100)
    assert hall.register.closed is None


def test_with_a_node_of_an_earlier_release_the_rounds_go_on():
    hall, old = running()
    end(hall, old, "left")
    new = start(hall, "bb")
    new[1].describe(minor=6)
    hall.advance(1)
    assert rounds(new) == {2}


@pytest.mark.parametrize("later_jobs", [1, 2])
def test_a_member_that_was_cut_off_stops_and_joins_no_later_job(later_jobs):
    hall, (killed, away) = running()
    hall.history_ttl, killed.over, away.cut = 1000.0, True, True
    new, heard = [], []
    for command in "bc"[:later_jobs]:
        end(hall, new, "left")
        new = start(hall, command * 2)
        for node in new:
            node.session.reporter.add_listener(heard.append)
        hall.advance(40)
    before, away.cut = hall.register, False
    hall.advance(10)
    assert (away.session.follower.waiting, away.session.follower.news.outcome) == (1, "failed")
    again = away.join()
    hall.advance(30)
    assert isinstance(again.exception(0), RendezvousClosedError)
    assert (rounds(new), hall.register) == ({1}, before)
    assert not any(isinstance(event, RunClosed) for event in heard), "hooks would take it for their own end"


@pytest.mark.parametrize(("first", "then"), [("one", "two"), ("one", ""), ("", "two")])
@pytest.mark.parametrize(("how", "wait"), [("success", 0), ("left", 0), ("killed", 60)])
def test_a_run_of_another_key_keeps_a_job_out_for_closed_ttl_at_most(first, then, how, wait):
    hall, old = running(key=first)
    end(hall, old, how)
    before, new = hall.store.peek(RUN), start(hall, "aa", key=then)
    if wait:
        hall.advance(wait - 1)
        assert hall.store.peek(RUN) == before, "its nodes may only be cut off"
    hall.advance(2)
    assert rounds(new) == {1}
