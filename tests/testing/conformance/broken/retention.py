"""Backends that break the laws on pages, the history, and how long a run is kept."""

from __future__ import annotations

from rdzv_testing.memory import MemoryBackend
from rdzv_testing.memory_run import PageGroup

from rdzv_core.errors import RendezvousError
from tests.testing.conformance.broken.flaws import breaks

# --- pages


@breaks("test_pages_come_back_as_they_were_published")
class PagesAreSorted(MemoryBackend):
    def publish(self, group, pages, keep):
        super().publish(group, sorted(pages), keep)


@breaks("test_an_absent_page_is_none")
class AbsentPageCrashes(MemoryBackend):
    def page(self, group, index):
        with self._reading() as run:
            return run.pages[group].pages[index]


@breaks("test_pages_are_immutable")
class PagesAreMutable(MemoryBackend):
    def publish(self, group, pages, keep):
        with self._reading() as run:
            run.pages.pop(group, None)
        super().publish(group, pages, keep)


@breaks("test_groups_of_pages_are_apart")
class GroupsMix(MemoryBackend):
    def publish(self, group, pages, keep):
        with self._reading() as run:
            for n, page in enumerate(pages):
                run.pages[f"{group}{n}"] = PageGroup((page,), self._store.now() + keep)

    def page(self, group, index):
        return super().page(f"{group}{index}", 0)


# --- how long things are kept


@breaks("test_what_a_withdrawal_leaves_behind_stays_for_as_long_as_it_says")
class KeepsForEver(MemoryBackend):
    def withdraw(self, node_id, seq, ttl, *, keep=None):
        super().withdraw(node_id, seq, ttl)


@breaks("test_what_a_withdrawal_leaves_behind_stays_for_as_long_as_it_says")
class KeepsTooShort(MemoryBackend):
    def withdraw(self, node_id, seq, ttl, *, keep=None):
        super().withdraw(node_id, seq, ttl, keep=None if keep is None else keep / 2)


@breaks("test_a_leader_that_is_alive_keeps_all_that_it_has")
class LeaderKeepsNothing(MemoryBackend):
    def keep_alive(self, node_id, seq, ttl, *, lead=True, keep=0.0, group=""):
        return super().keep_alive(node_id, seq, ttl, lead=lead)


@breaks("test_a_leader_that_is_alive_keeps_all_that_it_has")
class LeaderForgetsThePages(MemoryBackend):
    def keep_alive(self, node_id, seq, ttl, *, lead=True, keep=0.0, group=""):
        return super().keep_alive(node_id, seq, ttl, lead=lead, keep=keep, group="another")


@breaks("test_what_a_withdrawal_leaves_behind_stays_for_as_long_as_it_says")
class LastOneTurnsOffTheLight(MemoryBackend):
    def withdraw(self, node_id, seq, ttl, *, keep=None):
        super().withdraw(node_id, seq, ttl, keep=ttl if keep is None else keep)


# --- forgetting a run


@breaks("test_forget_is_refused_while_nodes_live")
class ForgetsTheLiving(MemoryBackend):
    def forget(self):
        self._store.wipe(self._run_id)


@breaks("test_forget_is_refused_while_nodes_live")
class RefusesWithoutNames(MemoryBackend):
    def forget(self):
        try:
            super().forget()
        except RendezvousError as error:
            raise type(error)("Nodes of the run are still alive.") from None


@breaks("test_forget_drops_everything_of_the_run")
class ForgetsTheRegisterOnly(MemoryBackend):
    def forget(self):
        with self._writing() as run:
            run.register = None


@breaks("test_to_forget_a_run_that_never_was_is_no_error")
class CannotForgetNothing(MemoryBackend):
    def forget(self):
        if self.get_state() is None:
            raise KeyError(self._run_id)
        super().forget()


@breaks("test_the_history_is_kept_in_order_or_not_at_all")
class HistoryWithTheLastFirst(MemoryBackend):
    def history(self):
        return super().history()[::-1]


@breaks("test_the_longest_names_are_kept_apart")
class ShortColumnForGroups(MemoryBackend):
    def publish(self, group, pages, keep):
        super().publish(group[:63], pages, keep)

    def page(self, group, index):
        return super().page(group[:63], index)


@breaks("test_the_longest_names_are_kept_apart")
class ShortColumnForNodes(MemoryBackend):
    def announce(self, node_id, *args, **kwargs):
        return super().announce(node_id[:63], *args, **kwargs)


@breaks("test_the_live_nodes_are_counted")
class CountThatForgetsNobody(MemoryBackend):
    def count(self):
        roster = self.roster()
        return len(roster.records) + len(roster.withdrawn)


@breaks("test_the_runs_of_a_store_are_listed_or_none")
class ListsItselfAlone(MemoryBackend):
    def runs(self):
        return (self._run_id,)
