"""The laws on the leader's lease."""

from __future__ import annotations

import functools
import time

from rdzv_core.backend import CoordinationBackend
from rdzv_testing.coordination_laws._base import EMPTY_RECORD, CoordinationSuite
from rdzv_testing.register_laws import LONG, token_of, written
from rdzv_testing.suite import (
    MakeBackend,
    eventually,
    together,
)


class LeaseLaws(CoordinationSuite):
    def test_a_vacant_lease_is_taken_by_whoever_asks(self, backend: CoordinationBackend) -> None:
        """An announce or a keep-alive takes a free lease, unless ``lead`` is False."""
        assert not backend.announce("n1", 1, EMPTY_RECORD, LONG, lead=False).leads
        assert not backend.keep_alive("n1", 1, LONG, lead=False).leads
        assert backend.announce("n2", 1, EMPTY_RECORD, LONG).leads
        backend.withdraw("n2", 2, LONG)
        assert backend.keep_alive("n1", 1, LONG).leads

    def test_the_lease_is_held_by_one(self, open_backend: MakeBackend, run_id: str) -> None:
        """If several nodes ask at once, one gets the lease, and keeps it."""
        clients = {f"n{n}": open_backend(run_id) for n in range(6)}
        calls = [functools.partial(client.announce, name, 1, EMPTY_RECORD, LONG) for name, client in clients.items()]
        answers = together(calls)
        leaders = [name for name, answer in zip(clients, answers, strict=True) if answer.leads]
        assert len(leaders) == 1

        for _ in range(3):
            later_leaders = [name for name, client in clients.items() if client.keep_alive(name, 1, LONG).leads]
            assert later_leaders == leaders

    def test_a_withdrawal_gives_the_lease_up(self, backend: CoordinationBackend, other: CoordinationBackend) -> None:
        """When the leader withdraws, another node can take the lease at once."""
        assert backend.announce("leader", 1, EMPTY_RECORD, LONG).leads
        assert not other.announce("heir", 1, EMPTY_RECORD, LONG).leads
        other.withdraw("leader", 2, LONG)  # any client may, if the node has died
        assert other.keep_alive("heir", 1, LONG).leads

    def test_a_keep_alive_without_lead_gives_the_lease_up(
        self, backend: CoordinationBackend, other: CoordinationBackend
    ) -> None:
        """A leader can give up the lease and keep its record."""
        assert backend.announce("leader", 1, EMPTY_RECORD, LONG).leads
        other.announce("heir", 1, EMPTY_RECORD, LONG)
        answer = backend.keep_alive("leader", 1, LONG, lead=False)
        assert (answer.known, answer.leads, answer.lease_remaining) == (True, False, 0.0)
        assert other.keep_alive("heir", 1, LONG).leads
        assert not backend.keep_alive("leader", 1, LONG).leads

    def test_lease_left_says_how_long(self, backend: CoordinationBackend, other: CoordinationBackend) -> None:
        """Answers contain the remaining time of the lease; 0 if there is no leader."""
        assert backend.announce("n1", 1, EMPTY_RECORD, LONG, lead=False).lease_remaining == 0.0

        began = time.monotonic()
        most = LONG + 0.001  # in floating point, (now + LONG) - now can be a little more than LONG
        assert 0 < backend.announce("leader", 1, EMPTY_RECORD, LONG).lease_remaining <= most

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
        assert backend.announce("n1", 1, EMPTY_RECORD, LONG).leads

    def test_a_keep_alive_shows_the_present_register(
        self, backend: CoordinationBackend, other: CoordinationBackend
    ) -> None:
        """Each answer contains the register's token, or None if it is empty."""
        assert backend.announce("n1", 1, EMPTY_RECORD, LONG).token is None
        assert backend.keep_alive("n1", 1, LONG).token is None
        token = None
        for seq, state in enumerate((b"one", b"two"), start=1):
            token = written(other.set_state(state, token)).token
            assert backend.keep_alive("n1", seq, LONG).token == token_of(backend)
            assert backend.announce("n1", seq + 1, EMPTY_RECORD, LONG).token == token_of(backend)
            assert backend.keep_alive("n1", 99, LONG).token == token_of(backend), "an unknown node is not told"
