"""The laws on waits for a change of the roster or of the register."""

from __future__ import annotations

import contextlib
import functools
import itertools
import random
import time
from collections.abc import Callable
from typing import Any

import pytest

from rdzv_core.backend import Audience, CoordinationBackend, Roster
from rdzv_core.errors import RendezvousError
from rdzv_testing.coordination_laws._base import BRIEF, EMPTY_RECORD, CoordinationSuite, ids, read
from rdzv_testing.register_laws import LONG, token_of, written
from rdzv_testing.suite import (
    BackDoor,
    MakeBackend,
    Power,
    Waiting,
    all_block,
    eventually,
    needs,
)


class WaitLaws(CoordinationSuite):
    # --- waiting for the roster

    def test_a_roster_that_differs_is_returned_at_once(
        self, backend: CoordinationBackend, other: CoordinationBackend
    ) -> None:
        """A reader with an old or foreign version gets the roster at once."""
        seen = read(backend)
        other.announce("n1", 1, EMPTY_RECORD, LONG)
        for version in (seen.version, "no version of this store", ("x", 1), 0):
            began = time.monotonic()
            roster = backend.roster(version, LONG)
            assert time.monotonic() - began < self.soon
            assert roster is not None
            assert ids(roster.onto(seen)) == ["n1"]

    def test_a_roster_that_is_the_same_blocks_until_the_timeout(self, backend: CoordinationBackend) -> None:
        """Without a change, the call returns None after ``timeout``."""
        backend.announce("n1", 1, EMPTY_RECORD, LONG)
        version = read(backend).version
        assert backend.roster(version) is None
        began = time.monotonic()
        assert backend.roster(version, BRIEF) is None
        assert BRIEF <= time.monotonic() - began <= BRIEF + self.soon

    def test_an_announce_wakes_the_roster(self, backend: CoordinationBackend, other: CoordinationBackend) -> None:
        """A new node wakes a blocked reader within a second."""
        self.wakes_the_roster(backend, lambda: other.announce("n2", 1, EMPTY_RECORD, LONG), ["n1", "n2"])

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
            other.announce("silent", 1, EMPTY_RECORD, self.ttl)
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
        first.announce("first", 1, EMPTY_RECORD, LONG, lead=False)
        second.announce("second", 1, EMPTY_RECORD, LONG, lead=False)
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
        other.announce("waits", 1, EMPTY_RECORD, LONG, lead=False)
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
                assert backend.announce("leader", seq, EMPTY_RECORD, LONG).leads
                give_up(seq)
            waiting.result(within=0)  # fails if the thread still waits

    def test_a_wait_blocks_nobody_else(self, backend: CoordinationBackend) -> None:
        """While one thread waits for the register and one for the roster, all other calls work."""
        backend.announce("n1", 1, EMPTY_RECORD, LONG)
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
            lambda: backend.announce("n2", 1, EMPTY_RECORD, LONG),
        ]
        for call in calls:
            Waiting(call).result(within=self.soon)

        # set_state() has ended the wait for the register, and announce() the wait for the roster.
        assert for_register.result(within=self.soon) is not None
        assert for_roster.result(within=self.soon) is not None

    def test_close_wakes_the_waiters(self, backend: CoordinationBackend) -> None:
        """Closing wakes blocked calls: they return None or raise one of our errors."""
        backend.announce("n1", 1, EMPTY_RECORD, LONG)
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
