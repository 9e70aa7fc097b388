"""With a list of hosts, only the larger part of the last round forms the next one."""

from __future__ import annotations

from contextlib import ExitStack, closing, suppress
from itertools import product

import pytest
from rdzv_c10d.coordination import C10dCoordinationBackend
from rdzv_c10d.hosting import EndpointSource
from rdzv_c10d.keys import RunKeys
from rdzv_c10d.larger_part import Part, may_go_on
from rdzv_c10d.split_guard import SplitGuard
from rdzv_c10d.target import Target
from rdzv_testing.proxy import FaultProxy
from rdzv_testing.suite import eventually

from rdzv_core.backend import Audience
from rdzv_core.endpoint import parse_endpoint
from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.events import HostSilent, LauncherDied, NodeSpare, RoundCompleted

from .stores import open_server

pytestmark = [pytest.mark.needs_torch, pytest.mark.timeout(120)]

LONG = 300.0
KEYS = RunKeys("run")


@pytest.mark.parametrize(
    ("min_nodes", "size", "here", "left", "has_store", "goes_on"),
    [
        pytest.param(2, 4, 3, 0, False, True, id="2:4 loses its host"),
        pytest.param(1, 3, 2, 0, False, True, id="1:3 loses its host"),
        pytest.param(1, 3, 1, 0, True, False, id="the host of 1:3 is cut off"),
        pytest.param(1, 2, 1, 0, True, True, id="the half with the store"),
        pytest.param(1, 2, 1, 0, False, False, id="the half without it"),
        pytest.param(1, 2, 2, 0, False, True, id="a new node replaces the host"),
        pytest.param(1, 2, 3, 0, False, True, id="the job grows"),
        pytest.param(1, 4, 1, 3, True, True, id="all others have left"),
        pytest.param(1, 4, 1, 2, True, True, id="a tie after two have left"),
        pytest.param(1, 4, 1, 1, True, False, id="a minority after one has left"),
        pytest.param(3, 8, 3, 3, False, True, id="the missing nodes are below the minimum"),
    ],
)
def test_the_larger_part_goes_on(min_nodes, size, here, left, has_store, goes_on):
    assert may_go_on(Part(round_size=size, here_count=here, left_count=left, has_store=has_store), min_nodes) == goes_on


def test_two_parts_never_both_go_on_whichever_knows_who_has_left():
    for min_nodes, with_store, without_store, left in product(range(1, 4), range(1, 6), range(1, 6), range(4)):
        if min(with_store, without_store) < min_nodes:
            continue

        size = with_store + without_store + left
        for known_here, known_there in product(range(left + 1), repeat=2):
            one = Part(round_size=size, here_count=with_store, left_count=known_here, has_store=True)
            other = Part(round_size=size, here_count=without_store, left_count=known_there, has_store=False)
            assert not (may_go_on(one, min_nodes) and may_go_on(other, min_nodes)), (one, other)


# --- the facts for that rule, on real stores


class Node:
    """A backend with its guard, in a job of 1 to 4 nodes. The test sends the events of the engine."""

    def __init__(self, node_id: str, endpoint: str, ends: ExitStack) -> None:
        self.id = node_id
        self.seq = 0
        target = Target(endpoint=parse_endpoint(endpoint, default_port=0, allow_list=True), is_host=False)
        source = EndpointSource(target, "run")
        source._start_merge_thread = lambda: None  # the nodes stay where the test has put them
        self.guard = SplitGuard(source, "run", min_nodes=1, max_nodes=4)
        backend = C10dCoordinationBackend(source, "run", call_timeout=20, split_guard=self.guard)
        self.backend = ends.enter_context(closing(backend))
        self.announce()

    def announce(self) -> None:
        def is_announced() -> bool:
            self.seq += 1
            with suppress(RendezvousConnectionError):
                return self.backend.announce(self.id, self.seq, b"", LONG).known
            return False

        eventually("a store has the record", is_announced)

    def hears(self, kind, **facts) -> None:
        self.guard.note(kind(run_id="run", node_id=self.id, backend="c10d", **facts))

    def leave(self) -> None:
        self.backend.withdraw(self.id, self.seq + 1, LONG)

    def withdraws(self, *others: Node, because=HostSilent) -> None:
        for other in others:
            self.hears(because, dead=other.id, addr="host")
            self.backend.withdraw(other.id, other.seq, LONG)
        self.announce()

    def forms_round(self) -> bool:
        token = (self.backend.get_state() or (None, None))[1]
        try:
            return self.backend.set_state_for(b"round", token, Audience(first=self.id, group="g", readers=[]))[2]
        except RendezvousConnectionError as error:
            if "does not train twice" not in str(error) or not error.is_partial:
                raise
            return False


class Hosts:
    """A list of three addresses. Each leads to a store, but at first all except the first refuse connections."""

    def __init__(self, ends: ExitStack) -> None:
        self._ends = ends
        self.stores = [open_server() for _ in range(3)]
        self.ways = [ends.enter_context(FaultProxy("127.0.0.1", store.port)) for store in self.stores]
        self.endpoint = ",".join(way.endpoint for way in self.ways)
        self.stores[0].set(KEYS.host, "a member")
        for way in self.ways[1:]:
            way.die()

    def node(self, node_id: str) -> Node:
        return Node(node_id, self.endpoint, self._ends)

    def round_of(self, node_ids: str) -> list[Node]:
        nodes = [self.node(node_id) for node_id in node_ids]
        begin_round(1, nodes)
        return nodes

    def silence(self, place: int) -> None:
        self.ways[place].revive()
        self.ways[place].half_open()


def begin_round(number: int, nodes: list[Node]) -> None:
    for rank, node in enumerate(nodes):
        node.hears(RoundCompleted, round=number, round_id=f"id{number}", rank=rank, world=len(nodes), waited=0)


@pytest.fixture
def hosts():
    with ExitStack() as ends:
        yield Hosts(ends)


def test_a_minority_waits_only_while_a_listed_host_is_silent(hosts):
    a, b, c = hosts.round_of("abc")
    a.withdraws(b, c)
    assert a.forms_round()

    hosts.silence(2)
    assert not a.forms_round()

    hosts.node("new")
    assert a.forms_round()


def test_a_minority_waits_while_another_store_has_nodes(hosts):
    a, b, c = hosts.round_of("abc")
    a.withdraws(b, c)
    hosts.ways[1].revive()
    assert a.forms_round()

    with closing(C10dCoordinationBackend(hosts.stores[1], "run", call_timeout=20)) as other_side:
        other_side.announce("b", 9, b"", LONG)
        assert not a.forms_round()


def test_members_that_have_left_or_were_killed_are_no_rival(hosts):
    a, b, c, d = hosts.round_of("abcd")
    b.leave()
    a.withdraws(c, because=LauncherDied)
    a.withdraws(d)

    hosts.silence(2)
    assert a.forms_round()


def test_only_members_of_the_last_round_count_as_having_left(hosts):
    a, b, c, earlier = hosts.round_of("abcd")
    spare = hosts.node("spare")
    spare.hears(NodeSpare, round=1)
    earlier.leave()
    begin_round(2, [a, b, c])
    spare.leave()
    a.withdraws(b, c)

    hosts.silence(2)
    assert not a.forms_round()
    assert not hosts.stores[0].get(KEYS.left).strip()


def test_a_new_leader_learns_the_last_round_from_a_live_member(hosts):
    a, *others = hosts.round_of("abcde")
    new = hosts.node("new")
    a.withdraws(*others)

    hosts.silence(2)
    assert not new.forms_round()

    new.withdraws(a)  # as in the next job with this run id
    assert new.forms_round()


def test_a_spare_that_is_cut_off_alone_forms_no_round(hosts):
    spare = hosts.node("spare")
    spare.hears(NodeSpare, round=1)

    hosts.silence(2)
    assert not spare.forms_round()


def test_hosts_that_refused_after_the_end_of_the_store_are_no_rival_when_they_fall_silent(hosts):
    a, *_ = hosts.round_of("abcd")
    hosts.ways[0].die()
    hosts.ways[1].revive()
    a.announce()

    hosts.silence(0)
    hosts.silence(2)
    assert a.forms_round()


@pytest.mark.parametrize(("members", "goes_on"), [("abc", True), ("abcd", False)])
def test_a_host_that_has_ended_counts_as_one_member_that_has_left(hosts, members, goes_on):
    a, *_ = hosts.round_of(members)
    hosts.silence(2)
    hosts.ways[0].die()
    hosts.ways[1].revive()
    a.announce()

    assert a.forms_round() == goes_on
