"""The laws of level 2: records that expire, a leader lease, waits that a write wakes, and pages.

A *law* is a conformance test. The *back door* reads and writes the store without the backend, and can make it fail.

The *register* is the one value of a run that all nodes share; its *token* identifies one write. A *record* is the value
that a node writes about itself, with ``announce()``. It expires unless the node sends keep-alives. The *roster* is the
live records, in order of arrival. A *tombstone* is the mark that a node leaves for one TTL when it withdraws. A *page*
is a part of the list of a round's members. A node numbers its writes with a growing ``seq``, so that a late request
cannot undo a newer one.

Most laws rest on these calls:

* ``announce(node_id, seq, record, ttl)`` and ``keep_alive(node_id, seq, ttl)`` also take the leader's *lease* if it is
  free, unless ``lead=False``. Their answer is ``known`` if the store has accepted the call, and ``leads`` if the node
  has the lease. ``keep`` is for how many more seconds the register and the pages are kept.
* ``roster(version, timeout)`` waits until the roster differs from that version. It may return only the changes, which
  ``onto()`` applies to the older roster. ``wait_state(token, timeout)`` waits likewise for the register.
* ``publish(group, pages, keep)`` stores pages, and ``remember(entry, keep)`` adds an entry to the run's *history*.

The fixtures ``backend`` and ``other`` are two clients of one run, and ``open_backend(run_id)`` opens more. ``LONG`` is
a time that does not end during a test. ``Waiting(call)`` makes a call in a thread. ``written(answer)`` checks the form
of an answer of ``set_state()``. After ``self.limit`` seconds, a test fails because it hangs.

The laws use the real clock. A value must not expire before its TTL, and must be gone ``soon`` after it.

``self.deadline`` is the time in which a call must notice an outage, and ``self.slack`` an allowance for a busy machine.
``eventually(what, look)`` polls until ``look`` succeeds. ``token_of(backend)`` reads the register's present token.

``waiting.blocks()`` and ``all_block(waits)`` pause briefly, and return whether the calls in those threads still run.
``read(backend)`` returns the whole roster, and ``ids(roster)`` its node ids.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import random
import time
from collections.abc import Callable, Mapping
from typing import Any, ClassVar

import pytest

from rdzv_core.backend import Audience, CoordinationBackend, KeepAliveAnswer, Roster
from rdzv_core.errors import RendezvousConnectionError, RendezvousError, RendezvousStateError
from rdzv_testing import compat
from rdzv_testing.register_laws import LONG, RegisterConformance, lost_answer, token_of, written
from rdzv_testing.suite import (
    BackDoor,
    MakeBackend,
    Power,
    Waiting,
    all_block,
    eventually,
    needs,
    together,
)

__all__ = ["CoordinationConformance"]

_ATTEMPTS = 6
"""How often a law about renewals is tried on a slow machine, each time with twice the TTL."""

_RENEWALS_PER_TTL = 6
"""Several renewals fall into each half of a TTL. The exact number is only a margin."""

_POLL_INTERVAL = 0.01
"""Seconds between two looks at whether something has expired."""

_EMPTY_RECORD = b""
"""What a node announces in a law for which the content of its record does not matter."""

BRIEF = 0.2
"""The timeout of a wait that ends without a change, in seconds."""


class CoordinationConformance(RegisterConformance):
    """The tests of a level-2 backend, with those of level 1."""

    ttl: ClassVar[float] = 0.6
    """The TTL in laws about expiry, in seconds. Raise it for a slow backend."""
    notice: ClassVar[float] = 1.0
    """Seconds to notice an expiry or wake a blocked call, as in the contract."""
    late_notice: ClassVar[float | None] = None
    """Seconds after an expiry from which a new client knows of it at once. None skips that law."""
    reconnect: ClassVar[float | None] = None
    """Seconds to replace connections that the back door's ``forget_connections()`` has ended. None skips that law."""
    is_patient: ClassVar[bool] = False
    """Runs the law about a slow store. The back door needs ``slow_down()``, ``connections_made()`` and ``mend()``."""

    @property
    def soon(self) -> float:
        """Seconds to notice a change on a busy machine."""
        return self.notice + self.slack

    # --- the roster

    def test_a_fresh_roster_is_empty(self, backend: CoordinationBackend) -> None:
        """A new run has no records and no tombstones."""
        roster = read(backend)
        assert (roster.records, roster.withdrawn, roster.base) == ((), frozenset(), None)

    def test_an_announced_node_is_in_everybodys_roster(
        self, backend: CoordinationBackend, other: CoordinationBackend
    ) -> None:
        """All clients see an announced record, with the same bytes."""
        record = b'\0{"v": 1}\xff\n'
        assert backend.announce("n1", 1, record, LONG).known
        for client in (backend, other):
            assert [(entry.node_id, entry.record) for entry in read(client).records] == [("n1", record)]

    def test_the_roster_is_in_order_of_arrival(self, backend: CoordinationBackend, other: CoordinationBackend) -> None:
        """Records are in the order of their first announce, for all clients."""
        names = [f"n{n}" for n in (7, 3, 11, 1, 9, 2, 10, 5, 12, 4)]
        # The names are shuffled, the seqs fall, and the clients alternate. So a backend that sorts by these fails.
        for n, name in enumerate(names):
            client = other if n % 2 else backend
            falling_seq = 20 - n  # any start above the number of names would do
            client.announce(name, falling_seq, _EMPTY_RECORD, LONG)

        for client in (backend, other):
            roster = read(client)
            assert ids(roster) == names
            arrivals = [entry.arrival for entry in roster.records]
            assert arrivals == sorted(set(arrivals)), "arrival numbers must grow"

    def test_arrival_is_kept_over_a_new_announce(self, backend: CoordinationBackend) -> None:
        """Another announce changes the record, but not its place in the order."""
        for name in ("first", "second", "third"):
            backend.announce(name, 1, b"old", LONG)
        before = read(backend)
        assert backend.announce("first", 2, b"new", LONG).known
        after = read(backend)
        assert ids(after) == ["first", "second", "third"]
        assert after.records[0].record == b"new"
        assert after.records[0].arrival == before.records[0].arrival
        assert after.version != before.version

    def test_who_comes_back_arrives_last(self, backend: CoordinationBackend) -> None:
        """A node that withdrew and announces again comes last."""
        for name in ("first", "second"):
            backend.announce(name, 1, _EMPTY_RECORD, LONG)
        backend.withdraw("first", 2, LONG)
        backend.announce("first", 3, _EMPTY_RECORD, LONG)
        assert ids(read(backend)) == ["second", "first"]

    def test_a_lower_seq_is_refused(self, backend: CoordinationBackend) -> None:
        """An announce with a lower ``seq`` than the stored one is ignored, and is not ``known``."""
        backend.announce("n1", 5, b"later", LONG)
        before = read(backend)
        assert not backend.announce("n1", 4, b"earlier", LONG).known
        assert read(backend) == before

    def test_an_announce_that_comes_twice_does_no_harm(self, backend: CoordinationBackend) -> None:
        """A repeated announce is ``known``, and changes nothing."""
        backend.announce("n1", 1, b"record", LONG)
        backend.announce("n2", 1, b"record", LONG)
        before = read(backend)
        assert backend.announce("n1", 1, b"record", LONG).known
        assert read(backend).records == before.records

    def test_an_announce_that_comes_after_its_withdrawal_is_refused(self, backend: CoordinationBackend) -> None:
        """An announce is ignored unless its ``seq`` is higher than that of the withdrawal."""
        backend.announce("n1", 1, _EMPTY_RECORD, LONG)
        backend.withdraw("n1", 3, LONG)
        for late in (1, 2, 3):
            answer = backend.announce("n1", late, b"late", LONG)
            assert not answer.known
            assert not answer.leads
            assert ids(read(backend)) == []
        assert backend.announce("n1", 4, b"back", LONG).known
        assert ids(read(backend)) == ["n1"]

    def test_a_withdrawal_that_comes_before_its_announce_holds(self, backend: CoordinationBackend) -> None:
        """If a withdrawal arrives before its announce, the withdrawal counts."""
        backend.withdraw("n1", 2, LONG)
        assert not backend.announce("n1", 1, b"late", LONG).known
        roster = read(backend)
        assert ids(roster) == []
        assert roster.withdrawn == {"n1"}

    def test_a_withdrawal_with_a_lower_seq_is_refused(self, backend: CoordinationBackend) -> None:
        """A withdrawal with a lower ``seq`` than the stored one is ignored."""
        backend.announce("n1", 5, b"stays", LONG)
        backend.withdraw("n1", 4, LONG)
        roster = read(backend)
        assert (ids(roster), roster.withdrawn) == (["n1"], frozenset())

    def test_who_comes_back_is_no_longer_withdrawn(self, backend: CoordinationBackend) -> None:
        """The next announce removes the tombstone."""
        backend.announce("n1", 1, _EMPTY_RECORD, LONG)
        backend.withdraw("n1", 2, LONG)
        backend.announce("n1", 3, _EMPTY_RECORD, LONG)
        assert read(backend).withdrawn == frozenset()

    # --- life and death

    def test_a_silent_node_is_gone_after_its_ttl_and_not_before(
        self, backend: CoordinationBackend, other: CoordinationBackend
    ) -> None:
        """Record and lease expire after their TTL, and a late keep-alive does not restore them.

        A keep-alive with another ``seq`` does not renew a record.
        """
        # The leader "silent" sends nothing more, "mistaken" sends only wrong keep-alives, and "heir" waits to lead.
        began = time.monotonic()
        assert backend.announce("silent", 5, _EMPTY_RECORD, self.ttl).leads
        backend.announce("mistaken", 5, _EMPTY_RECORD, self.ttl, lead=False)
        done = time.monotonic()
        other.announce("heir", 1, _EMPTY_RECORD, LONG, lead=False)

        def listed_in_spite_of_false_keep_alives() -> bool:
            for seq in (4, 6):  # just below and just above the record's seq
                assert not backend.keep_alive("mistaken", seq, LONG).known
            return "mistaken" in ids(read(other))

        self.end_after_ttl(
            {
                "the record": lambda: "silent" in ids(read(other)),
                "the record with false keep-alives": listed_in_spite_of_false_keep_alives,
                "the lease": lambda: not other.keep_alive("heir", 1, LONG).leads,
            },
            began,
            done,
        )
        assert read(other).withdrawn == frozenset(), "silence was taken for a withdrawal"

        # A keep-alive cannot bring the expired node back. An announce can, and the node then arrives last.
        late = backend.keep_alive("silent", 5, LONG)
        assert (late.known, late.leads) == (False, False)
        assert ids(read(other)) == ["heir"]

        assert backend.announce("silent", 6, _EMPTY_RECORD, LONG).known
        assert ids(read(other)) == ["heir", "silent"]

    def test_a_late_reader_does_not_see_the_dead(
        self, backend: CoordinationBackend, open_backend: MakeBackend, run_id: str
    ) -> None:
        """A client that opens after a record and a lease have expired does not wait for another TTL."""
        if self.late_notice is None:
            pytest.skip(f"{type(self).__name__} declares no late_notice")
        assert backend.announce("dead", 1, _EMPTY_RECORD, self.ttl).leads
        backend.close()
        time.sleep(self.ttl + self.late_notice)  # nobody may look meanwhile
        assert ids(read(open_backend(run_id))) == [], "a new client takes an expired record for a live one"
        assert open_backend(run_id).announce("heir", 1, _EMPTY_RECORD, LONG).leads, (
            "a new client waits for an expired lease"
        )

    def test_a_new_reader_costs_no_more_in_an_old_run(
        self, open_backend: MakeBackend, back_door: Any, run_id: str
    ) -> None:
        """The cost of a new client's first read does not grow with the rounds that a run has had.

        The back door's ``traffic()`` counts the cost: bytes, requests or file operations so far.
        """
        if not hasattr(back_door, "traffic"):
            pytest.skip(f"the back door of {type(self).__name__} has no traffic()")
        leader = open_backend(run_id)
        names = ["n1", "n2", "n3", "n4"]

        def cost_of_a_first_read() -> int:
            before = back_door.traffic()
            with contextlib.closing(open_backend(run_id)) as reader:
                assert reader.get_state() is not None
                assert ids(read(reader)) == names
                return int(back_door.traffic() - before)

        # A backend may clean up only now and then, so that the cost rises and falls. Therefore the dearest of several
        # early reads is compared with the cheapest of several late ones.
        early_rounds = (5, 10, 15)
        late_rounds = (50, 55, 60)
        costs = {}
        token = None
        for number in range(1, max(late_rounds) + 1):
            # One round: each node announces itself, and the leader reads the roster and writes the register.
            for name in names:
                leader.announce(name, number, b"round %02d" % number, self.limit)  # this TTL outlasts the test
            leader.roster(None, BRIEF)
            token = written(leader.set_state(b"round %02d" % number, token)).token
            if number in early_rounds or number in late_rounds:
                costs[number] = cost_of_a_first_read()

        early = max(costs[number] for number in early_rounds)
        late = min(costs[number] for number in late_rounds)
        tolerance = 1.5  # a cost that grows with each round would be about three times as high
        assert late <= tolerance * early, f"a first read costs {early} in the first 15 rounds, and {late} after 50"

    def test_a_leader_that_is_alive_keeps_all_that_it_has(
        self, backend: CoordinationBackend, other: CoordinationBackend
    ) -> None:
        """A leader's keep-alives renew record, lease, register and pages, even if another node set their expiry."""
        other.announce("follower", 1, _EMPTY_RECORD, LONG, lead=False)
        seqs = itertools.count(1)

        def begin(ttl: float) -> Callable[[], None]:
            """Set up a leader with a register and a page. On a slow machine, this is called again with a longer TTL."""
            seq = next(seqs)
            is_retry = seq > 1
            other.keep_alive("follower", 1, LONG, lead=False)
            assert backend.announce("leader", seq, _EMPTY_RECORD, ttl).leads
            if is_retry:  # the register is left from the attempt before, and must not expire during this setup
                backend.keep_alive("leader", seq, ttl, keep=LONG)
            written(backend.set_state(b"state"))
            backend.publish("g", [b"page"], LONG)

            # Another node withdraws with `keep`. Now register and pages expire after one TTL, unless they are renewed.
            leaver_seq = 2 * seq  # this node uses two seqs in each attempt
            other.announce("leaves", leaver_seq, _EMPTY_RECORD, LONG, lead=False)
            other.withdraw("leaves", leaver_seq + 1, ttl, keep=ttl)

            def renew_and_check() -> None:
                assert not other.keep_alive("follower", 1, LONG).leads, "the lease ended though its owner is alive"
                answer = backend.keep_alive("leader", seq, ttl, keep=ttl, group="g")
                assert answer.known, "the record expired though its node is alive"
                assert answer.leads
                assert "leader" in ids(read(other)), "the record expired though its node is alive"
                assert backend.get_state() is not None, "the register expired under a leader"
                assert backend.page("g", 0) == b"page", "the pages expired under a leader"

            return renew_and_check

        self.holds_beyond_ttl(begin)

    def test_a_wiped_store_knows_nobody(self, backend: CoordinationBackend, back_door: BackDoor, run_id: str) -> None:
        """After data loss, a keep-alive is not ``known``."""
        written(backend.set_state(b"state"))
        assert backend.announce("n1", 1, _EMPTY_RECORD, LONG).leads
        back_door.wipe(run_id)
        answer = backend.keep_alive("n1", 1, LONG)
        assert (answer.known, answer.leads, answer.token) == (False, False, None)
        assert ids(read(backend)) == []
        assert backend.announce("n1", 2, _EMPTY_RECORD, LONG).known

    # --- the lease

    def test_a_vacant_lease_is_taken_by_whoever_asks(self, backend: CoordinationBackend) -> None:
        """An announce or a keep-alive takes a free lease, unless ``lead`` is False."""
        assert not backend.announce("n1", 1, _EMPTY_RECORD, LONG, lead=False).leads
        assert not backend.keep_alive("n1", 1, LONG, lead=False).leads
        assert backend.announce("n2", 1, _EMPTY_RECORD, LONG).leads
        backend.withdraw("n2", 2, LONG)
        assert backend.keep_alive("n1", 1, LONG).leads

    def test_the_lease_is_held_by_one(self, open_backend: MakeBackend, run_id: str) -> None:
        """If several nodes ask at once, one gets the lease, and keeps it."""
        clients = {f"n{n}": open_backend(run_id) for n in range(6)}
        calls = [functools.partial(client.announce, name, 1, _EMPTY_RECORD, LONG) for name, client in clients.items()]
        answers = together(calls)
        leaders = [name for name, answer in zip(clients, answers, strict=True) if answer.leads]
        assert len(leaders) == 1

        for _ in range(3):
            later_leaders = [name for name, client in clients.items() if client.keep_alive(name, 1, LONG).leads]
            assert later_leaders == leaders

    def test_a_withdrawal_gives_the_lease_up(self, backend: CoordinationBackend, other: CoordinationBackend) -> None:
        """When the leader withdraws, another node can take the lease at once."""
        assert backend.announce("leader", 1, _EMPTY_RECORD, LONG).leads
        assert not other.announce("heir", 1, _EMPTY_RECORD, LONG).leads
        other.withdraw("leader", 2, LONG)  # any client may, if the node has died
        assert other.keep_alive("heir", 1, LONG).leads

    def test_a_keep_alive_without_lead_gives_the_lease_up(
        self, backend: CoordinationBackend, other: CoordinationBackend
    ) -> None:
        """A leader can give up the lease and keep its record."""
        assert backend.announce("leader", 1, _EMPTY_RECORD, LONG).leads
        other.announce("heir", 1, _EMPTY_RECORD, LONG)
        answer = backend.keep_alive("leader", 1, LONG, lead=False)
        assert (answer.known, answer.leads, answer.lease_remaining) == (True, False, 0.0)
        assert other.keep_alive("heir", 1, LONG).leads
        assert not backend.keep_alive("leader", 1, LONG).leads

    def test_lease_left_says_how_long(self, backend: CoordinationBackend, other: CoordinationBackend) -> None:
        """Answers contain the remaining time of the lease; 0 if there is no leader."""
        assert backend.announce("n1", 1, _EMPTY_RECORD, LONG, lead=False).lease_remaining == 0.0

        began = time.monotonic()
        most = LONG + 0.001  # in floating point, (now + LONG) - now can be a little more than LONG
        assert 0 < backend.announce("leader", 1, _EMPTY_RECORD, LONG).lease_remaining <= most

        first = other.keep_alive("n1", 1, LONG)
        assert not first.leads
        elapsed = time.monotonic() - began
        least = LONG - elapsed - self.notice  # a backend's times need only be exact to `notice` seconds
        assert least <= first.lease_remaining <= most

        eventually(
            "lease_remaining shrinks",
            lambda: other.keep_alive("n1", 1, LONG),
            until=lambda later: later.lease_remaining < first.lease_remaining,
            within=self.soon,
        )

    def test_an_unknown_node_never_leads(self, backend: CoordinationBackend) -> None:
        """A keep-alive without a record does not take a free lease."""
        stranger = backend.keep_alive("stranger", 1, LONG)
        assert (stranger.known, stranger.leads, stranger.lease_remaining) == (False, False, 0.0)
        assert backend.announce("n1", 1, _EMPTY_RECORD, LONG).leads

    def test_a_keep_alive_shows_the_present_register(
        self, backend: CoordinationBackend, other: CoordinationBackend
    ) -> None:
        """Each answer contains the register's token, or None if it is empty."""
        assert backend.announce("n1", 1, _EMPTY_RECORD, LONG).token is None
        assert backend.keep_alive("n1", 1, LONG).token is None
        token = None
        for seq, state in enumerate((b"one", b"two"), start=1):
            token = written(other.set_state(state, token)).token
            assert backend.keep_alive("n1", seq, LONG).token == token_of(backend)
            assert backend.announce("n1", seq + 1, _EMPTY_RECORD, LONG).token == token_of(backend)
            assert backend.keep_alive("n1", 99, LONG).token == token_of(backend), "an unknown node is not told"

    # --- waiting for the roster

    def test_a_roster_that_differs_is_returned_at_once(
        self, backend: CoordinationBackend, other: CoordinationBackend
    ) -> None:
        """A reader with an old or foreign version gets the roster at once."""
        seen = read(backend)
        other.announce("n1", 1, _EMPTY_RECORD, LONG)
        for version in (seen.version, "no version of this store", ("x", 1), 0):
            began = time.monotonic()
            roster = backend.roster(version, LONG)
            assert time.monotonic() - began < self.soon
            assert roster is not None
            assert ids(roster.onto(seen)) == ["n1"]

    def test_a_roster_that_is_the_same_blocks_until_the_timeout(self, backend: CoordinationBackend) -> None:
        """Without a change, the call returns None after ``timeout``."""
        backend.announce("n1", 1, _EMPTY_RECORD, LONG)
        version = read(backend).version
        assert backend.roster(version) is None
        began = time.monotonic()
        assert backend.roster(version, BRIEF) is None
        assert BRIEF <= time.monotonic() - began <= BRIEF + self.soon

    def test_an_announce_wakes_the_roster(self, backend: CoordinationBackend, other: CoordinationBackend) -> None:
        """A new node wakes a blocked reader within a second."""
        self.wakes_the_roster(backend, lambda: other.announce("n2", 1, _EMPTY_RECORD, LONG), ["n1", "n2"])

    def test_a_new_announce_wakes_the_roster(self, backend: CoordinationBackend, other: CoordinationBackend) -> None:
        """A changed record wakes a blocked reader within a second."""
        roster = self.wakes_the_roster(backend, lambda: other.announce("n1", 2, b"new", LONG), ["n1"])
        assert roster.records[0].record == b"new"

    def test_a_withdrawal_wakes_the_roster(self, backend: CoordinationBackend, other: CoordinationBackend) -> None:
        """A withdrawal wakes a blocked reader within a second."""
        roster = self.wakes_the_roster(backend, lambda: other.withdraw("n1", 2, LONG), [])
        assert roster.withdrawn == {"n1"}

    def test_an_expiry_wakes_the_roster(self, backend: CoordinationBackend, other: CoordinationBackend) -> None:
        """An expired record wakes a blocked reader within a second, without any other call."""

        def announce_and_read() -> Roster:
            other.announce("silent", 1, _EMPTY_RECORD, self.ttl)
            return read(backend)

        # On a busy machine, the record may expire before it is read. So announce it until a read has seen it.
        seen = eventually(
            "it is there", announce_and_read, within=self.soon, until=lambda roster: ids(roster) == ["silent"]
        )
        done = time.monotonic()

        roster = backend.roster(seen.version, LONG)  # only the expiry can end this wait
        assert roster is not None
        assert ids(roster.onto(seen)) == []
        assert time.monotonic() <= done + self.ttl + self.soon

    @pytest.mark.parametrize("seed", range(3))
    def test_changes_compose_to_the_whole(
        self, backend: CoordinationBackend, other: CoordinationBackend, seed: int
    ) -> None:
        """After random announces and withdrawals, changes applied to an old roster give the current one."""
        rng = random.Random(seed)
        model = _RosterModel()
        kept: Roster | None = None  # the reader's copy, to which it applies the changes
        for step in range(80):  # the numbers in this loop only shape the random mix; no exact value matters
            client = rng.choice([backend, other])
            node_id = f"n{rng.randrange(6)}"
            seq = rng.randrange(step // 4 + 3)  # grows slowly, so that some requests are new and some are late
            should_announce = rng.random() < 0.6  # more often than withdrawing, so that the roster has some records
            if should_announce:
                record = b"%d" % step
                assert client.announce(node_id, seq, record, LONG).known == model.announce(node_id, seq, record)
            else:
                client.withdraw(node_id, seq, LONG)
                model.withdraw(node_id, seq)

            should_read = rng.random() < 0.4  # not at each step, so that an answer may span several changes
            if should_read:
                answer = backend.roster(None if kept is None else kept.version)
                if answer is not None:  # else nothing has changed
                    kept = answer.onto(kept)
                    assert kept.withdrawn == model.withdrawn, f"at step {step}"
                assert kept is not None
                assert [(entry.node_id, entry.record) for entry in kept.records] == model.listed(), f"at step {step}"

    # --- waiting for the register

    def test_a_register_that_differs_is_returned_at_once(
        self, backend: CoordinationBackend, other: CoordinationBackend, back_door: BackDoor, run_id: str
    ) -> None:
        """A reader with any other token than the current one gets the register at once."""
        first = written(other.set_state(b"one")).token
        second = written(other.set_state(b"two", first)).token
        for stale in (None, first, "no token of this store", object()):
            assert self.told_at_once(backend, stale) == b"two"
        back_door.write_register(run_id, b"by a stranger")
        assert self.told_at_once(backend, second) == b"by a stranger"

    @needs(Power.ROLL_BACK)
    def test_a_register_that_fell_back_is_returned_at_once(self, backend: CoordinationBackend, back_door: Any) -> None:
        """After a rollback, a reader with a newer token gets the older register at once."""
        first = written(backend.set_state(b"old")).token
        back_door.snapshot()
        second = written(backend.set_state(b"new", first)).token
        back_door.roll_back()
        assert self.told_at_once(backend, second) == b"old"

    def test_a_lost_register_ends_the_wait(
        self, backend: CoordinationBackend, back_door: BackDoor, run_id: str
    ) -> None:
        """A lost register ends the wait."""
        token = written(backend.set_state(b"state")).token
        back_door.wipe(run_id)
        assert Waiting(lambda: backend.wait_state(token, LONG)).result(within=self.soon) is None

    def test_a_register_that_is_the_same_blocks_until_the_timeout(self, backend: CoordinationBackend) -> None:
        """Without a change, the call returns None after ``timeout``, with or without a register."""
        assert backend.wait_state(None, 0.0) is None

        def check_timeout(token: object) -> None:
            waiting = Waiting(functools.partial(backend.wait_state, token, BRIEF))
            assert waiting.result(within=BRIEF + self.soon) is None
            assert waiting.ended - waiting.began >= BRIEF, "the call did not wait"

        check_timeout(None)
        check_timeout(written(backend.set_state(b"state")).token)

    def test_a_write_wakes_the_waiters(self, open_backend: MakeBackend, run_id: str) -> None:
        """A write wakes all blocked readers within a second, also the first one of a run."""
        writer = open_backend(run_id)
        readers = [open_backend(run_id) for _ in range(3)]
        token = None
        for state in (b"first", b"second"):
            waiting = [Waiting(functools.partial(reader.wait_state, token_of(reader), LONG)) for reader in readers]
            assert all_block(waiting), "a call did not wait"
            token = written(writer.set_state(state, token)).token
            for reader, waiter in zip(readers, waiting, strict=True):
                assert waiter.result(within=self.soon) == (state, token_of(reader))

    def test_a_new_round_wakes_rank_0_and_its_write_wakes_all(self, open_backend: MakeBackend, run_id: str) -> None:
        """``set_state_for`` writes as ``set_state`` does, and wakes rank 0. Its write then wakes the other members."""
        leader, first, second = (open_backend(run_id) for _ in range(3))
        first.announce("first", 1, _EMPTY_RECORD, LONG, lead=False)
        second.announce("second", 1, _EMPTY_RECORD, LONG, lead=False)
        waiting = Waiting(lambda: first.wait_state(None, LONG))
        assert waiting.blocks(), "the call did not wait"

        # The leader begins a round. The audience says which node is rank 0, and which nodes will read each page.
        leader.publish("g", [b"zero", b"one"], LONG)
        audience = Audience(first="first", group="g", readers=[["first"], ["second"]])
        written(leader.set_state_for(b"round", None, audience))
        assert waiting.result(within=self.soon) == (b"round", token_of(first))

        # A second write without a token loses.
        assert leader.set_state_for(b"rival", None, audience) == (b"round", token_of(leader), False)

        # Rank 0 writes its address, which wakes the other member.
        waiting = Waiting(functools.partial(second.wait_state, token_of(second), LONG))
        written(first.set_state(b"address", token_of(first)))
        assert waiting.result(within=self.soon) == (b"address", token_of(second))

        # That member can read any page, and its own page more than once.
        assert [second.page("g", n) for n in (0, 1, 1)] == [b"zero", b"one", b"one"]

    def test_giving_up_the_lease_wakes_the_waiters(
        self, backend: CoordinationBackend, other: CoordinationBackend
    ) -> None:
        """When a leader gives up its lease, blocked readers wake within a second, so that one takes over."""
        token = written(backend.set_state(b"state")).token
        other.announce("waits", 1, _EMPTY_RECORD, LONG, lead=False)
        ways_to_give_up: list[Callable[[int], object]] = [
            lambda seq: backend.keep_alive("leader", seq, LONG, lead=False),
            lambda seq: backend.withdraw("leader", seq, LONG),
        ]
        seqs = itertools.count(1)
        for give_up in ways_to_give_up:
            # The previous pass of this loop has given up the lease, which may still end one wait. This call uses that
            # up, so that the thread below really blocks.
            other.wait_state(token, 0.0)
            waiting = Waiting(lambda: other.wait_state(token, LONG))
            assert waiting.blocks()

            # The thread may be slow to begin its wait, and so miss the event. Take the lease and give it up until the
            # thread wakes.
            latest = time.monotonic() + self.soon
            while waiting.blocks() and time.monotonic() < latest:
                seq = next(seqs)
                assert backend.announce("leader", seq, _EMPTY_RECORD, LONG).leads
                give_up(seq)
            waiting.result(within=0)  # fails if the thread still waits

    def test_a_wait_blocks_nobody_else(self, backend: CoordinationBackend) -> None:
        """While one thread waits for the register and one for the roster, all other calls work."""
        backend.announce("n1", 1, _EMPTY_RECORD, LONG)
        token = written(backend.set_state(b"state")).token
        version = read(backend).version
        for_register = Waiting(lambda: backend.wait_state(token, LONG))
        for_roster = Waiting(lambda: backend.roster(version, LONG))
        assert all_block([for_register, for_roster])

        calls: list[Callable[[], object]] = [
            lambda: backend.keep_alive("n1", 1, LONG),
            backend.get_state,
            backend.roster,
            lambda: backend.page("none", 0),
            lambda: backend.publish("some", [b"page"], LONG),
            lambda: backend.set_state(b"new", token),
            lambda: backend.announce("n2", 1, _EMPTY_RECORD, LONG),
        ]
        for call in calls:
            Waiting(call).result(within=self.soon)

        # set_state() has ended the wait for the register, and announce() the wait for the roster.
        assert for_register.result(within=self.soon) is not None
        assert for_roster.result(within=self.soon) is not None

    def test_close_wakes_the_waiters(self, backend: CoordinationBackend) -> None:
        """Closing wakes blocked calls: they return None or raise one of our errors."""
        backend.announce("n1", 1, _EMPTY_RECORD, LONG)
        token = written(backend.set_state(b"state")).token
        version = read(backend).version
        waiting: list[Waiting[Any]] = [
            Waiting(lambda: backend.wait_state(token, LONG)),
            Waiting(lambda: backend.roster(version, LONG)),
        ]
        assert all_block(waiting), "a call did not wait"

        backend.close()
        for waiter in waiting:
            with contextlib.suppress(RendezvousError):
                assert waiter.result(within=self.soon) is None
        backend.close()  # closing twice is no error

    # --- pages

    def test_pages_come_back_as_they_were_published(
        self, backend: CoordinationBackend, other: CoordinationBackend
    ) -> None:
        """All clients read the pages of a group unchanged, by index."""
        pages = [b"zero", b"", bytes(range(256))]
        backend.publish("g", pages, LONG)
        assert [other.page("g", n) for n in range(3)] == pages

    def test_an_absent_page_is_none(self, backend: CoordinationBackend) -> None:
        """An unknown group or index returns None."""
        assert backend.page("g", 0) is None
        backend.publish("g", [b"zero"], LONG)
        assert backend.page("g", 1) is None
        assert backend.page("h", 0) is None

    def test_pages_are_immutable(self, backend: CoordinationBackend, other: CoordinationBackend) -> None:
        """Publishing a group again does not change its pages."""
        backend.publish("g", [b"zero", b"one"], LONG)
        backend.publish("g", [b"zero", b"one"], LONG)
        other.publish("g", [b"zero", b"one"], LONG)
        assert [other.page("g", n) for n in range(3)] == [b"zero", b"one", None]
        other.publish("g", [b"forged", b"forged"], LONG)
        assert [backend.page("g", n) for n in range(2)] == [b"zero", b"one"]

    def test_groups_of_pages_are_apart(
        self, backend: CoordinationBackend, open_backend: MakeBackend, run_id: str
    ) -> None:
        """Groups with similar names, and groups of other runs, have separate pages."""
        stranger = open_backend(f"{run_id}-stranger")
        groups = ("", "g", "g1", "g:1", "g/1", "G", "{g}", "ü")
        for group in groups:
            backend.publish(group, [f"{group} {n}".encode() for n in range(12)], LONG)
        for group in groups:
            assert [backend.page(group, n) for n in (0, 1, 11)] == [f"{group} {n}".encode() for n in (0, 1, 11)]
            assert stranger.page(group, 0) is None

    def test_the_longest_names_are_kept_apart(self, backend: CoordinationBackend, other: CoordinationBackend) -> None:
        """Node ids and groups of 64 characters, the most allowed, stay apart if only their last characters differ.

        A backend that is built on ``KeyValueBackend`` gets keys of up to 140 characters for them.
        """
        names = ["n" * 63 + last for last in "ab"]
        for name in names:
            backend.announce(name, 1, name.encode(), LONG)
            backend.publish(name, [f"{name} {n}".encode() for n in range(12)], LONG)

        roster = other.roster()
        assert roster is not None
        assert {entry.node_id: entry.record for entry in roster.records} == {name: name.encode() for name in names}
        for name in names:
            # If the end of a long key is cut off, pages 1 and 11 get the same key.
            assert [other.page(name, n) for n in (1, 11)] == [f"{name} {n}".encode() for n in (1, 11)]

    # --- how long things are kept

    def test_what_a_withdrawal_leaves_behind_stays_for_as_long_as_it_says(
        self, open_backend: MakeBackend, run_id: str
    ) -> None:
        """After a withdrawal, the tombstone stays for ``ttl``; register and pages for ``keep``, if it is given."""
        backend = open_backend(run_id)
        other = open_backend(run_id)
        without_keep = open_backend(f"{run_id}-without-keep")
        for client in (backend, without_keep):
            client.announce("last", 1, _EMPTY_RECORD, LONG)
            written(client.set_state(b"state"))
            client.publish("g", [b"page"], LONG)

        without_keep.withdraw("last", 2, self.ttl)
        began = time.monotonic()
        backend.withdraw("last", 2, self.ttl, keep=self.ttl)
        done = time.monotonic()

        assert ids(read(other)) == []
        self.end_after_ttl(
            {
                "the tombstone": lambda: "last" in read(other).withdrawn,
                "the register": lambda: other.get_state() is not None,
                "the page": lambda: other.page("g", 0) is not None,
            },
            began,
            done,
        )
        assert written(other.set_state(b"new life")).did_set, "an expired register takes a first write"

        # The run whose node withdrew without `keep` still has its register and its page.
        assert token_of(without_keep) is not None
        assert without_keep.page("g", 0) == b"page"

    # --- forgetting a run

    def test_forget_is_refused_while_nodes_live(self, backend: CoordinationBackend) -> None:
        """A run with live nodes is not deleted, and the error names them."""
        for name in ("alice", "bob"):
            backend.announce(name, 1, _EMPTY_RECORD, LONG)
        written(backend.set_state(b"state"))
        backend.publish("g", [b"page"], LONG)

        with pytest.raises(RendezvousStateError) as refusal:
            backend.forget()
        assert "alice" in str(refusal.value)
        assert "bob" in str(refusal.value)

        assert ids(read(backend)) == ["alice", "bob"]
        assert token_of(backend) is not None
        assert backend.page("g", 0) == b"page"

    def test_forget_drops_everything_of_the_run(
        self, backend: CoordinationBackend, open_backend: MakeBackend, back_door: BackDoor, run_id: str
    ) -> None:
        """``forget()`` deletes everything of the run, and nothing of other runs."""
        neighbour = open_backend(f"{run_id}-neighbour")
        neighbour.announce("neighbour", 1, _EMPTY_RECORD, LONG)
        written(neighbour.set_state(b"neighbour"))

        backend.announce("n1", 7, _EMPTY_RECORD, LONG)
        written(backend.set_state(b"state"))
        backend.publish("g", [b"page"], LONG)
        backend.withdraw("n1", 8, LONG)
        backend.forget()

        assert backend.get_state() is None
        assert back_door.read_register(run_id) is None
        assert backend.page("g", 0) is None
        roster = read(backend)
        assert (roster.records, roster.withdrawn) == ((), frozenset())
        # A low seq is accepted again: the tombstone's seq is gone.
        assert backend.announce("n1", 1, _EMPTY_RECORD, LONG).leads

        assert token_of(neighbour) is not None
        assert ids(read(neighbour)) == ["neighbour"]

    def test_to_forget_a_run_that_never_was_is_no_error(self, backend: CoordinationBackend) -> None:
        """Forgetting an unknown run is no error."""
        backend.forget()
        backend.forget()
        assert backend.get_state() is None

    def test_the_history_is_kept_in_order_or_not_at_all(self, open_backend: MakeBackend, run_id: str) -> None:
        """``history()`` returns what ``remember()`` was given, also after the last node has left; or always nothing."""
        backend = open_backend(run_id)
        open_backend(f"{run_id}2").remember(b"elsewhere", LONG)  # another run's entry must not show up
        backend.announce("n1", 1, _EMPTY_RECORD, LONG)
        # More than ten entries, so that a backend fails which sorts their numbers as text.
        entries = tuple(f"entry {number}".encode() for number in range(12))
        for entry in (*entries, b""):  # an empty one only renews the history
            backend.remember(entry, LONG)
        backend.withdraw("n1", 2, LONG, keep=LONG)

        kept = open_backend(run_id).history()
        assert kept in ((), entries)
        backend.forget()
        assert backend.history() == ()

        if not kept:  # the skip comes last, because the calls above must work even in a backend without a history
            pytest.skip(f"{type(backend).__name__} keeps no history()")

    def test_an_empty_entry_renews_the_history(self, open_backend: MakeBackend, run_id: str) -> None:
        """``remember(b"", keep)`` keeps all entries for longer, so a live job loses none."""
        open_backend(run_id).remember(b"entry", LONG)
        if not open_backend(run_id).history():
            pytest.skip("this backend keeps no history()")

        def begin(ttl: float) -> Callable[[], None]:
            milliseconds = round(1000 * ttl)  # each attempt has another TTL, and so gets a new run
            backend = open_backend(f"{run_id}-{milliseconds}")
            backend.remember(b"first", ttl)

            def renew_and_check() -> None:
                backend.remember(b"", ttl)
                assert backend.history() == (b"first",), "the history expired though it was renewed"

            return renew_and_check

        self.holds_beyond_ttl(begin)

    def test_the_live_nodes_are_counted(self, open_backend: MakeBackend, run_id: str) -> None:
        """``count()`` counts the nodes of this run that were announced and have not withdrawn."""
        backend = open_backend(run_id)
        open_backend(f"{run_id}2").announce("n9", 1, _EMPTY_RECORD, LONG)
        assert backend.count() == 0
        for node_id in ("n1", "n2", "n3"):
            backend.announce(node_id, 1, _EMPTY_RECORD, LONG)
        backend.announce("n2", 2, b"again", LONG)
        backend.withdraw("n1", 2, LONG)
        assert open_backend(run_id).count() == 2

    def test_the_runs_of_a_store_are_listed_or_none(self, open_backend: MakeBackend, run_id: str) -> None:
        """Each run with a node or a register is listed, or ``runs()`` returns None."""
        other_run_id = f"{run_id}/2"  # the slash must come back as it is, even if the backend's keys escape it
        open_backend(run_id).announce("n1", 1, _EMPTY_RECORD, LONG)
        open_backend(other_run_id).set_state(b"state")

        backend = open_backend(run_id)
        found = backend.runs()
        if found is None:
            pytest.skip(f"{type(backend).__name__} has no runs()")
        assert {run_id, other_run_id} <= set(found)
        assert list(found) == sorted(found)

    def test_the_runs_with_a_history_are_listed_or_none(self, backend: CoordinationBackend, run_id: str) -> None:
        """A run that has only a history is among ``remembered_runs()``, or that returns None."""
        backend.remember(b"entry", LONG)
        if (found := backend.remembered_runs()) is None:
            pytest.skip(f"{type(backend).__name__} has no remembered_runs()")
        assert run_id in found
        assert list(found) == sorted(found)

    def test_an_entry_of_the_history_is_replaced(self, backend: CoordinationBackend) -> None:
        """``replace_entry()`` adds the new entry at the end, and deletes only the old one, which may be missing."""
        _skip_if_inherited(backend, "replace_entry")
        backend.replace_entry(b"", b"old", LONG)
        backend.remember(b"other", LONG)
        keeps_history = bool(backend.history())
        backend.replace_entry(b"old", b"new", LONG)
        assert backend.history() == ((b"other", b"new") if keeps_history else ())

    def test_an_empty_register_has_no_expiry(self, backend: CoordinationBackend) -> None:
        """``expires_in()`` is None for an empty register, and otherwise None or a time that has not passed."""
        assert backend.expires_in() is None
        written(backend.set_state(b"state"))
        seconds = backend.expires_in()
        assert seconds is None or seconds > 0
        _skip_if_inherited(backend, "expires_in")

    def test_a_store_that_works_can_be_examined(self, backend: CoordinationBackend) -> None:
        """``examine()`` returns findings, and raises no error."""
        _skip_if_inherited(backend, "examine")
        backend.get_state()
        assert {finding.level for finding in backend.examine(2)} <= {"ok", "warning", "failure"}

    def test_a_node_that_has_left_deletes_nothing_that_is_needed(self, open_backend: MakeBackend, run_id: str) -> None:
        """``after_leaving()`` keeps the register, the history and the records of others, and raises no error."""
        first = open_backend(run_id)
        last = open_backend(run_id)
        _skip_if_inherited(first, "after_leaving")
        first.announce("n1", 1, _EMPTY_RECORD, LONG)
        last.announce("n2", 1, _EMPTY_RECORD, LONG)
        token = written(first.set_state(b"state")).token
        first.remember(b"entry", LONG)
        history = first.history()

        def leave(node: CoordinationBackend, node_id: str, *, keep: float | None, remaining: list[str]) -> None:
            """Let a node leave and clean up. Check what a new client then finds."""
            node.withdraw(node_id, 2, LONG, keep=keep)
            node.after_leaving()
            reader = open_backend(run_id)
            assert reader.get_state() == (b"state", token)
            assert reader.history() == history
            assert ids(read(reader)) == remaining

        leave(first, "n1", keep=None, remaining=["n2"])
        leave(last, "n2", keep=LONG, remaining=[])  # as at the end of a run, when nodes withdraw with `keep`

    # --- failures

    def test_runs_share_nothing_but_the_store(self, open_backend: MakeBackend, run_id: str) -> None:
        """Each run has its own records, lease and tombstones."""
        backend = open_backend(run_id)
        neighbour = open_backend(f"{run_id}2")
        assert backend.announce("n1", 5, b"here", LONG).leads

        # In the other run, a node with the same id may use a lower seq, and lead. Its withdrawal does not reach ours.
        assert ids(read(neighbour)) == []
        assert neighbour.announce("n1", 1, b"there", LONG).leads
        neighbour.withdraw("n1", 9, LONG)

        roster = read(backend)
        assert (ids(roster), roster.withdrawn) == (["n1"], frozenset())
        assert backend.keep_alive("n1", 5, LONG).leads

    @needs(Power.CUT)
    def test_each_call_without_a_store_is_a_connection_error_in_time(
        self, backend: CoordinationBackend, back_door: Any
    ) -> None:
        """While the store is unreachable, all calls raise a connection error in time. Afterwards they work again."""
        self.each_call_fails(backend, back_door.cut, back_door.mend)

    @needs(Power.SILENCE)
    def test_each_call_to_a_silent_store_is_a_connection_error_in_time(
        self, backend: CoordinationBackend, back_door: Any
    ) -> None:
        """While the store does not answer, all calls raise a connection error in time. Afterwards they work again."""
        self.each_call_fails(backend, back_door.silence, back_door.mend)

    def test_a_slow_store_makes_calls_late_and_nothing_else(self, backend: CoordinationBackend, back_door: Any) -> None:
        """If each answer takes longer than the timeout of a call, calls still come to succeed, on few connections."""
        if not self.is_patient:
            pytest.skip(f"{type(self).__name__} does not set 'is_patient'")
        endless_ttl = 2 * self.limit  # longer than any test
        backend.announce("n1", 1, _EMPTY_RECORD, endless_ttl)
        connections_before = back_door.connections_made()
        was_known: list[bool] = []

        def has_succeeded_often() -> bool:
            with contextlib.suppress(RendezvousConnectionError):
                was_known.append(backend.keep_alive("n1", 1, endless_ttl).known)
            return len(was_known) >= 3  # a single success could be luck

        back_door.slow_down()
        try:
            eventually("keep-alives succeed", has_succeeded_often, within=self.soon)
        finally:
            back_door.mend()

        assert all(was_known)
        # The backend must not open a new connection after each timeout.
        new_connections = back_door.connections_made() - connections_before
        assert new_connections <= self.connections  # what the suite allows a node to have open at once

    def test_a_forgotten_connection_is_replaced_and_hides_no_node(
        self, open_backend: MakeBackend, back_door: Any, run_id: str
    ) -> None:
        """A reader whose connections a firewall has forgotten takes no live node for dead, and sees changes again."""
        if self.reconnect is None:
            pytest.skip(f"{type(self).__name__} declares no reconnect")
        endless_ttl = 2 * self.limit  # longer than any test

        # The reader sees the record of "alive" with a short TTL. Then its connections go silent, so that it misses the
        # renewal. If the record expires before it is renewed, the machine was too slow: try again with twice the TTL.
        for attempt in itertools.count():
            run = f"{run_id}-{attempt}"
            reader = open_backend(run)
            reader.announce("reader", 1, _EMPTY_RECORD, endless_ttl)
            short_ttl = self.ttl * 2**attempt
            open_backend(run).announce("alive", 1, _EMPTY_RECORD, short_ttl)
            seen = read(reader)
            # Wait once in both ways, since a backend may open connections for its waits, and keep them.
            reader.roster(seen.version, BRIEF)
            reader.wait_state(None, BRIEF)

            back_door.forget_connections()
            writer = open_backend(run)
            was_renewed = writer.keep_alive("alive", 1, endless_ttl).known
            if was_renewed:
                break

        writer.announce("new", 1, _EMPTY_RECORD, endless_ttl)
        written(writer.set_state(b"state"))

        def has_caught_up() -> bool:
            """Update ``seen``, and return whether the reader sees both writes. Calls fail until it has reconnected."""
            nonlocal seen
            with contextlib.suppress(RendezvousConnectionError):
                changes = reader.roster(seen.version, BRIEF)
                if changes is not None:
                    seen = changes.onto(seen)
            assert "alive" in ids(seen), "a silent connection was taken for a silent node"

            try:
                reader.keep_alive("reader", 1, endless_ttl)  # calls that do not wait must work again too
                sees_register = reader.wait_state(None, BRIEF) is not None
            except RendezvousConnectionError:
                return False
            return sees_register and "new" in ids(seen)

        eventually("the reader sees the new node and the register", has_caught_up, within=self.reconnect + self.soon)

    @needs(Power.LOSE_ANSWER)
    def test_an_unsure_announce_may_be_made_again(
        self, backend: CoordinationBackend, other: CoordinationBackend, back_door: Any
    ) -> None:
        """If the answer to an announce is lost, the backend finds out or sets ``maybe_applied``."""
        # Connect first. Otherwise the answer that is lost could be that to a login.
        backend.announce("n1", 1, b"old", LONG)
        back_door.lose_next_answer()
        try:
            maybe_applied = backend.announce("n1", 2, b"new", LONG).known
        except RendezvousConnectionError as error:
            maybe_applied = error.maybe_applied
        assert maybe_applied, f"announce() was reported as refused, or as surely not applied. {lost_answer(back_door)}"

        # The caller repeats the announce, which must do no harm.
        assert backend.announce("n1", 2, b"new", LONG).known
        assert [entry.record for entry in read(other).records] == [b"new"]

    # --- forked children

    def test_a_forked_child_has_its_own_waits(self, backend: CoordinationBackend) -> None:
        """Changes wake a child of ``fork()`` and its parent. When the child closes, the parent's node still leads."""
        assert backend.announce("parent", 1, _EMPTY_RECORD, LONG).leads
        token = written(backend.set_state(b"parent")).token

        # Wait once in both ways, since a backend may keep the connections of its waits, which the child then inherits.
        backend.wait_state(token, BRIEF)
        backend.roster(read(backend).version, BRIEF)

        def check_that_changes_wake(node_id: str) -> None:
            state = Waiting(functools.partial(backend.wait_state, token_of(backend), LONG))
            roster = Waiting(functools.partial(backend.roster, read(backend).version, LONG))
            # Pause briefly, so that both threads can begin to wait. A wait that ends early is no failure here.
            all_block([state, roster])

            written(backend.set_state(node_id.encode(), token_of(backend)))
            backend.announce(node_id, 1, _EMPTY_RECORD, LONG, lead=False)
            state.result(within=self.soon)
            roster.result(within=self.soon)

        def child() -> None:
            check_that_changes_wake("child")
            backend.close()

        self.in_a_child(backend.close)  # the first child closes the backend without having used it
        self.in_a_child(child)

        assert backend.keep_alive("parent", 1, LONG).leads
        check_that_changes_wake("later")

    # --- helpers

    # For suites of earlier releases.
    ends = compat.ends
    holds_for = compat.holds_for

    def each_call_fails(self, backend: CoordinationBackend, cut: Callable[[], None], mend: Callable[[], None]) -> None:
        """Check that all calls fail in time between ``cut()`` and ``mend()``, and work again afterwards."""
        backend.announce("n1", 1, _EMPTY_RECORD, LONG)
        token = written(backend.set_state(b"state")).token
        version = read(backend).version

        cut()
        try:
            calls: dict[str, Callable[[], object]] = {
                "announce()": lambda: backend.announce("n1", 2, _EMPTY_RECORD, LONG),
                "keep_alive()": lambda: backend.keep_alive("n1", 1, LONG),
                # With an old seq, the node stays in the roster even if this request arrives after mend().
                "withdraw() with an old seq": lambda: backend.withdraw("n1", 0, LONG),
                "roster()": backend.roster,
                "roster() with the current version": lambda: backend.roster(version, 0.0),
                "publish()": lambda: backend.publish("g", [b"page"], LONG),
                "page()": lambda: backend.page("g", 0),
                "forget()": backend.forget,
            }
            for name, call in calls.items():
                self.fails_in_time(call, name)

            # wait_state() need not raise: it may also return None at its timeout.
            waiting = Waiting(lambda: backend.wait_state(token, BRIEF))
            with contextlib.suppress(RendezvousConnectionError):
                assert waiting.result(within=BRIEF + self.deadline + self.slack) is None
        finally:
            mend()

        eventually("the roster is back", lambda: ids(read(backend)) == ["n1"], within=self.soon)
        assert backend.announce("n1", 3, _EMPTY_RECORD, LONG).known  # the failed announce with seq 2 may have arrived

    def wakes_the_roster(
        self, backend: CoordinationBackend, change: Callable[[], KeepAliveAnswer | None], expected: list[str]
    ) -> Roster:
        """Check that the change wakes a blocked reader within a second. Return the new roster."""
        backend.announce("n1", 1, b"old", LONG)
        seen = read(backend)
        waiting = Waiting(lambda: backend.roster(seen.version, LONG))
        assert waiting.blocks(), "the call did not wait"

        change()
        roster = waiting.result(within=self.soon)
        assert roster is not None
        whole = roster.onto(seen)
        assert ids(whole) == expected
        return whole

    def told_at_once(self, backend: CoordinationBackend, token: object) -> bytes:
        """Check that a wait with a stale token returns at once. Return the register's bytes."""
        answer = Waiting(lambda: backend.wait_state(token, LONG)).result(within=self.soon)
        assert answer is not None, f"no answer though the register differs from {token!r}"
        assert answer == backend.get_state()
        return answer[0]

    def holds_beyond_ttl(self, begin: Callable[[float], Callable[[], None]]) -> None:
        """Check for longer than a TTL that renewed things do not expire.

        If the machine was too slow to renew them in time, start again with twice the TTL.

        Args:
            begin: Creates the things with the given TTL. Returns a function that renews them, and asserts they exist.
        """
        for attempt in range(_ATTEMPTS):
            ttl = self.ttl * 2**attempt
            renewed_at = time.monotonic()
            renew_and_check = begin(ttl)
            end = time.monotonic() + ttl + self.notice  # by then, an expiry would have shown
            try:
                while (began := time.monotonic()) < end:
                    renew_and_check()
                    renewed_at = began
                    time.sleep(ttl / _RENEWALS_PER_TTL)
            except AssertionError:
                # A backend may skip a renewal while half of the TTL is left, as KeyValueBackend does. So the backend is
                # surely at fault only if the last renewal was less than half a TTL ago.
                was_in_time = time.monotonic() - renewed_at < ttl / 2
                if was_in_time:
                    raise
            else:
                return
        pytest.fail(f"from one look to the next more than {ttl:g} s passed: this machine is too slow to tell")

    def end_after_ttl(self, things: Mapping[str, Callable[[], bool]], began: float, done: float) -> None:
        """Check that each thing expires after one TTL, not earlier and not much later.

        Args:
            things: Functions that return whether a thing still exists, by its name.
            began: The time before the call that started the TTL.
            done: The time after that call.
        """
        earliest = began + self.ttl
        latest = done + self.ttl + self.soon
        remaining = dict(things)
        while remaining:
            for what, exists in tuple(remaining.items()):
                # The store answers at an unknown moment during exists(). Each assertion gives the backend the benefit
                # of the doubt: it uses the start of the call against `latest`, and the end against `earliest`.
                look_began = time.monotonic()
                did_exist = exists()
                look_ended = time.monotonic()

                if did_exist:
                    assert look_began <= latest, f"{what} outlived its time by more than {self.soon:g} s"
                else:
                    assert look_ended >= earliest, f"{what} ended {earliest - look_ended:.2f} s before its time"
                    del remaining[what]
            time.sleep(_POLL_INTERVAL)


class _RosterModel:
    """What the roster must be after announces and withdrawals, if nothing expires."""

    def __init__(self) -> None:
        self.records: dict[str, bytes] = {}
        self.withdrawn: set[str] = set()
        self._last_seq: dict[str, int] = {}
        """Of each node's record or tombstone."""

    def announce(self, node_id: str, seq: int, record: bytes) -> bool:
        if self._is_late(node_id, seq):
            return False
        if node_id in self.withdrawn and seq == self._last_seq[node_id]:  # at the same seq, the withdrawal counts
            return False

        self._last_seq[node_id] = seq
        self.withdrawn.discard(node_id)
        self.records[node_id] = record
        return True

    def withdraw(self, node_id: str, seq: int) -> None:
        if self._is_late(node_id, seq):
            return
        self._last_seq[node_id] = seq
        self.records.pop(node_id, None)
        self.withdrawn.add(node_id)

    def listed(self) -> list[tuple[str, bytes]]:
        return list(self.records.items())

    def _is_late(self, node_id: str, seq: int) -> bool:
        return seq < self._last_seq.get(node_id, -1)


def _skip_if_inherited(backend: CoordinationBackend, method: str) -> None:
    """Skip the test of an optional method that the backend does not override."""
    if getattr(type(backend), method, None) is getattr(CoordinationBackend, method):
        pytest.skip(f"{type(backend).__name__} has no {method}()")


def read(backend: CoordinationBackend) -> Roster:
    """Return the complete roster."""
    roster = backend.roster()
    assert roster is not None, "a roster that is asked for without a version is always given"
    assert roster.base is None, "a change was answered to a reader that had seen nothing"
    return roster


def ids(roster: Roster) -> list[str]:
    """Return the node ids in order."""
    return [entry.node_id for entry in roster.records]
