"""The laws on a store that fails or is slow, and on forked children."""

from __future__ import annotations

import contextlib
import functools
import itertools
from typing import Any

import pytest

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousConnectionError
from rdzv_testing.coordination_laws._base import BRIEF, EMPTY_RECORD, CoordinationSuite, ids, read
from rdzv_testing.register_laws import LONG, lost_answer, token_of, written
from rdzv_testing.suite import (
    MakeBackend,
    Power,
    Waiting,
    all_block,
    eventually,
    needs,
)


class FailureLaws(CoordinationSuite):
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
        backend.announce("n1", 1, EMPTY_RECORD, endless_ttl)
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
            reader.announce("reader", 1, EMPTY_RECORD, endless_ttl)
            short_ttl = self.ttl * 2**attempt
            open_backend(run).announce("alive", 1, EMPTY_RECORD, short_ttl)
            seen = read(reader)
            # Wait once in both ways, since a backend may open connections for its waits, and keep them.
            reader.roster(seen.version, BRIEF)
            reader.wait_state(None, BRIEF)

            back_door.forget_connections()
            writer = open_backend(run)
            was_renewed = writer.keep_alive("alive", 1, endless_ttl).known
            if was_renewed:
                break

        writer.announce("new", 1, EMPTY_RECORD, endless_ttl)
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
        assert backend.announce("parent", 1, EMPTY_RECORD, LONG).leads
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
            backend.announce(node_id, 1, EMPTY_RECORD, LONG, lead=False)
            state.result(within=self.soon)
            roster.result(within=self.soon)

        def child() -> None:
            check_that_changes_wake("child")
            backend.close()

        self.in_a_child(backend.close)  # the first child closes the backend without having used it
        self.in_a_child(child)

        assert backend.keep_alive("parent", 1, LONG).leads
        check_that_changes_wake("later")
