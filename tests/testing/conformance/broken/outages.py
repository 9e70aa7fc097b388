"""Backends that break the laws of level 2 on a store that fails."""

from __future__ import annotations

from contextlib import contextmanager

from rdzv_testing.memory import MemoryBackend

from rdzv_core.backend import Finding, Roster
from rdzv_core.errors import RendezvousConnectionError
from tests.testing.conformance.broken.flaws import breaks
from tests.testing.conformance.broken.register import SureOfTheUnsure


@breaks("test_runs_share_nothing_but_the_store")
class OneRosterForAllRuns(MemoryBackend):
    def __init__(self, store, run_id):
        super().__init__(store, run_id)
        self._own_run = run_id

    @contextmanager
    def _reading(self):
        self._run_id = self._own_run
        with super()._reading() as run:
            yield run

    def roster(self, seen=None, timeout=0.0):
        self._run_id = "all"
        return super().roster(seen, timeout)

    def announce(self, node_id, seq, record, ttl, *, lead=True):
        self._run_id = "all"
        return super().announce(node_id, seq, record, ttl, lead=lead)


@breaks("test_each_call_without_a_store_is_a_connection_error_in_time")
class AbsentStoreIsAnAbsentPage(MemoryBackend):
    def page(self, group, index):
        try:
            return super().page(group, index)
        except RendezvousConnectionError:
            return None


@breaks("test_each_call_to_a_silent_store_is_a_connection_error_in_time")
class SilentStoreIsAnAbsentPage(AbsentStoreIsAnAbsentPage):
    pass


@breaks("test_an_unsure_announce_may_be_made_again")
class SureOfAnUnsureAnnounce(SureOfTheUnsure):
    pass


@breaks("test_a_late_reader_does_not_see_the_dead")
class CountsTheTtlFromItsFirstLook(MemoryBackend):
    def announce(self, node_id, seq, record, ttl, *, lead=True):
        return super().announce(node_id, seq, record, 3600, lead=lead)  # nothing expires until a reader has waited


@breaks("test_a_new_reader_costs_no_more_in_an_old_run")
class ReadsEveryAnnounceEverMade(MemoryBackend):
    def announce(self, node_id, seq, record, ttl, *, lead=True):
        self._store.announces = getattr(self._store, "announces", 0) + 1
        return super().announce(node_id, seq, record, ttl, lead=lead)

    def roster(self, seen=None, timeout=0.0):
        self._store.traffic = getattr(self._store, "traffic", 0) + self._store.announces
        return super().roster(seen, timeout)


@breaks("test_a_forgotten_connection_is_replaced_and_hides_no_node")
class TrustsASilentWatch(MemoryBackend):
    def roster(self, seen=None, timeout=0.0):
        if timeout and getattr(self._store, "has_forgotten", False):
            return Roster(version="nobody has renewed a record", records=(), withdrawn=frozenset())
        return super().roster(seen, timeout)


@breaks("test_the_runs_with_a_history_are_listed_or_none")
class RemembersNoRun(MemoryBackend):
    def remembered_runs(self):
        return ()


@breaks("test_the_uptime_is_unknown_or_not_negative")
class StartsInTheFuture(MemoryBackend):
    def uptime(self):
        return -1.0


@breaks("test_another_run_is_read_through_this_one")
class ReadsItsOwnRunForAnother(MemoryBackend):
    def for_run(self, run_id):
        return self


@breaks("test_an_empty_register_has_no_expiry")
class EmptyExpiresNow(MemoryBackend):
    def expires_in(self):
        return super().expires_in() or 0.0


@breaks("test_a_store_that_works_can_be_examined")
class FailsAfterItsFirstFinding(MemoryBackend):
    def examine(self, nodes):
        yield Finding(level="ok", check="server", text="It answers.")
        raise RendezvousConnectionError("unknown command")


@breaks("test_a_node_that_has_left_deletes_nothing_that_is_needed")
class LastNodeDeletesTheRun(MemoryBackend):
    def after_leaving(self):
        if not self.count():
            self.forget()


@breaks("test_an_entry_of_the_history_is_replaced")
class KeepsTheOldEntry(MemoryBackend):
    def replace_entry(self, old, new, keep):
        self.remember(new, keep)


@breaks("test_an_entry_of_the_history_is_replaced")
class DeletesAllEntries(MemoryBackend):
    def replace_entry(self, *_):
        with self._writing() as run:
            run.history = []


@breaks("test_an_empty_entry_renews_the_history")
class IgnoresAnEmptyEntry(MemoryBackend):
    def remember(self, entry, keep):
        if entry:
            super().remember(entry, keep)
