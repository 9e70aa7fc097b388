"""The laws on pages, the history, and how long a store keeps a run."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing

import pytest

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousStateError
from rdzv_testing.coordination_laws._base import EMPTY_RECORD, CoordinationSuite, ids, read, skip_if_inherited
from rdzv_testing.register_laws import LONG, token_of, written
from rdzv_testing.suite import (
    BackDoor,
    MakeBackend,
)


class RetentionLaws(CoordinationSuite):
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
            client.announce("last", 1, EMPTY_RECORD, LONG)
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
            backend.announce(name, 1, EMPTY_RECORD, LONG)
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
        neighbour.announce("neighbour", 1, EMPTY_RECORD, LONG)
        written(neighbour.set_state(b"neighbour"))

        backend.announce("n1", 7, EMPTY_RECORD, LONG)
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
        assert backend.announce("n1", 1, EMPTY_RECORD, LONG).leads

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
        backend.announce("n1", 1, EMPTY_RECORD, LONG)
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
        open_backend(f"{run_id}2").announce("n9", 1, EMPTY_RECORD, LONG)
        assert backend.count() == 0
        for node_id in ("n1", "n2", "n3"):
            backend.announce(node_id, 1, EMPTY_RECORD, LONG)
        backend.announce("n2", 2, b"again", LONG)
        backend.withdraw("n1", 2, LONG)
        assert open_backend(run_id).count() == 2

    def test_the_runs_of_a_store_are_listed_or_none(self, open_backend: MakeBackend, run_id: str) -> None:
        """Each run with a node or a register is listed, or ``runs()`` returns None."""
        other_run_id = f"{run_id}/2"  # the slash must come back as it is, even if the backend's keys escape it
        open_backend(run_id).announce("n1", 1, EMPTY_RECORD, LONG)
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
        skip_if_inherited(backend, "replace_entry")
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
        skip_if_inherited(backend, "expires_in")

    def test_the_uptime_is_unknown_or_not_negative(self, backend: CoordinationBackend) -> None:
        """``uptime()`` returns None or a number of seconds, and raises no error."""
        skip_if_inherited(backend, "uptime")
        seconds = backend.uptime()
        assert seconds is None or seconds >= 0

    def test_another_run_is_read_through_this_one(self, open_backend: MakeBackend, run_id: str) -> None:
        """The result of ``for_run()`` reads that run. When it is closed, the first backend still works."""
        backend = open_backend(run_id)
        skip_if_inherited(backend, "for_run")
        other_run_id = f"{run_id}-other"
        written(backend.set_state(b"own"))
        written(open_backend(other_run_id).set_state(b"other"))

        other = backend.for_run(other_run_id)
        if other is None:
            pytest.skip(f"{type(backend).__name__} has no for_run()")
        with closing(other):
            assert (other.get_state() or [None])[0] == b"other"
        assert (backend.get_state() or [None])[0] == b"own"

    def test_a_store_that_works_can_be_examined(self, backend: CoordinationBackend) -> None:
        """``examine()`` returns findings, and raises no error."""
        skip_if_inherited(backend, "examine")
        backend.get_state()
        assert {finding.level for finding in backend.examine(2)} <= {"ok", "warning", "failure"}

    def test_a_node_that_has_left_deletes_nothing_that_is_needed(self, open_backend: MakeBackend, run_id: str) -> None:
        """``after_leaving()`` keeps the register, the history and the records of others, and raises no error."""
        first = open_backend(run_id)
        last = open_backend(run_id)
        skip_if_inherited(first, "after_leaving")
        first.announce("n1", 1, EMPTY_RECORD, LONG)
        last.announce("n2", 1, EMPTY_RECORD, LONG)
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
