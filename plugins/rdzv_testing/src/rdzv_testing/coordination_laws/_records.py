"""The laws on records: their order in the roster, and their expiry."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable
from typing import Any

import pytest

from rdzv_core.backend import CoordinationBackend
from rdzv_testing.coordination_laws._base import BRIEF, EMPTY_RECORD, CoordinationSuite, ids, read
from rdzv_testing.register_laws import LONG, written
from rdzv_testing.suite import (
    BackDoor,
    MakeBackend,
)


class RecordLaws(CoordinationSuite):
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
            client.announce(name, falling_seq, EMPTY_RECORD, LONG)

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
            backend.announce(name, 1, EMPTY_RECORD, LONG)
        backend.withdraw("first", 2, LONG)
        backend.announce("first", 3, EMPTY_RECORD, LONG)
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
        backend.announce("n1", 1, EMPTY_RECORD, LONG)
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
        backend.announce("n1", 1, EMPTY_RECORD, LONG)
        backend.withdraw("n1", 2, LONG)
        backend.announce("n1", 3, EMPTY_RECORD, LONG)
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
        assert backend.announce("silent", 5, EMPTY_RECORD, self.ttl).leads
        backend.announce("mistaken", 5, EMPTY_RECORD, self.ttl, lead=False)
        done = time.monotonic()
        other.announce("heir", 1, EMPTY_RECORD, LONG, lead=False)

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

        assert backend.announce("silent", 6, EMPTY_RECORD, LONG).known
        assert ids(read(other)) == ["heir", "silent"]

    def test_a_late_reader_does_not_see_the_dead(
        self, backend: CoordinationBackend, open_backend: MakeBackend, run_id: str
    ) -> None:
        """A client that opens after a record and a lease have expired does not wait for another TTL."""
        if self.late_notice is None:
            pytest.skip(f"{type(self).__name__} declares no late_notice")

        assert backend.announce("dead", 1, EMPTY_RECORD, self.ttl).leads
        backend.close()
        time.sleep(self.ttl + self.late_notice)  # nobody may look meanwhile

        assert ids(read(open_backend(run_id))) == [], "a new client takes an expired record for a live one"
        assert open_backend(run_id).announce("heir", 1, EMPTY_RECORD, LONG).leads, (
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
        other.announce("follower", 1, EMPTY_RECORD, LONG, lead=False)
        seqs = itertools.count(1)

        def begin(ttl: float) -> Callable[[], None]:
            """Set up a leader with a register and a page. On a slow machine, this is called again with a longer TTL."""
            seq = next(seqs)
            is_retry = seq > 1
            other.keep_alive("follower", 1, LONG, lead=False)
            assert backend.announce("leader", seq, EMPTY_RECORD, ttl).leads
            if is_retry:  # the register is left from the attempt before, and must not expire during this setup
                backend.keep_alive("leader", seq, ttl, keep=LONG)
            written(backend.set_state(b"state"))
            backend.publish("g", [b"page"], LONG)

            # Another node withdraws with `keep`. Now register and pages expire after one TTL, unless they are renewed.
            leaver_seq = 2 * seq  # this node uses two seqs in each attempt
            other.announce("leaves", leaver_seq, EMPTY_RECORD, LONG, lead=False)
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
        assert backend.announce("n1", 1, EMPTY_RECORD, LONG).leads
        back_door.wipe(run_id)
        answer = backend.keep_alive("n1", 1, LONG)
        assert (answer.known, answer.leads, answer.token) == (False, False, None)
        assert ids(read(backend)) == []
        assert backend.announce("n1", 2, EMPTY_RECORD, LONG).known
