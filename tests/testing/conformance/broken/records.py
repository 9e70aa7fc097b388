"""Backends that break the laws on records and the lease."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from rdzv_testing.memory import MemoryBackend
from rdzv_testing.memory_run import Lease

from rdzv_core.backend import Roster
from tests.testing.conformance.broken.flaws import breaks

# --- the roster


def altered(roster: Roster | None, **changes: Any) -> Roster | None:
    return None if roster is None else replace(roster, **changes)


@breaks("test_a_fresh_roster_is_empty")
class GhostHasWithdrawn(MemoryBackend):
    def roster(self, seen=None, timeout=0.0):
        return altered(super().roster(seen, timeout), withdrawn=frozenset({""}))


@breaks("test_an_announced_node_is_in_everybodys_roster")
class SeesOnlyItsOwn(MemoryBackend):
    def announce(self, node_id, seq, record, ttl, *, lead=True):
        self.mine = {*getattr(self, "mine", ()), node_id}
        return super().announce(node_id, seq, record, ttl, lead=lead)

    def roster(self, seen=None, timeout=0.0):
        roster = super().roster(seen, timeout)
        return roster and replace(
            roster, records=tuple(e for e in roster.records if e.node_id in getattr(self, "mine", ()))
        )


@breaks("test_an_announced_node_is_in_everybodys_roster")
class RecordsAreText(MemoryBackend):
    def announce(self, node_id, seq, record, ttl, *, lead=True):
        return super().announce(node_id, seq, record.decode("utf-8", "replace").encode(), ttl, lead=lead)


@breaks("test_the_roster_is_in_order_of_arrival")
class OrderedByName(MemoryBackend):
    def roster(self, seen=None, timeout=0.0):
        roster = super().roster(seen, timeout)
        return roster and replace(roster, records=tuple(sorted(roster.records, key=lambda e: e.node_id)))


@breaks("test_arrival_is_kept_over_a_new_announce")
class EachAnnounceArrives(MemoryBackend):
    def announce(self, node_id, seq, record, ttl, *, lead=True):
        with self._reading() as run:
            run.remove(node_id)
        return super().announce(node_id, seq, record, ttl, lead=lead)


@breaks("test_who_comes_back_arrives_last")
class ArrivalIsForEver(MemoryBackend):
    def announce(self, node_id, seq, record, ttl, *, lead=True):
        answer = super().announce(node_id, seq, record, ttl, lead=lead)
        self.first = getattr(self, "first", {})
        with self._reading() as run:
            stored = run.records[node_id]
            stored.arrival = self.first.setdefault(node_id, stored.arrival)
        return answer


@breaks("test_a_lower_seq_is_refused")
class LastToArriveIsRight(MemoryBackend):
    def announce(self, node_id, seq, record, ttl, *, lead=True):
        with self._reading() as run:
            if node_id in run.records:
                run.records[node_id].seq = seq
        return super().announce(node_id, seq, record, ttl, lead=lead)


@breaks("test_an_announce_that_comes_twice_does_no_harm")
class SecondDeliveryIsRefused(MemoryBackend):
    def announce(self, node_id, seq, record, ttl, *, lead=True):
        with self._reading() as run:
            if node_id in run.records and run.records[node_id].seq == seq:
                return run.answer(node_id, self._store.now(), known=False)
        return super().announce(node_id, seq, record, ttl, lead=lead)


@breaks("test_an_announce_that_comes_after_its_withdrawal_is_refused")
class LateAnnounceRaisesTheDead(MemoryBackend):
    def announce(self, node_id, seq, record, ttl, *, lead=True):
        with self._reading() as run:
            run.tombstones.pop(node_id, None)
        return super().announce(node_id, seq, record, ttl, lead=lead)


@breaks("test_a_withdrawal_that_comes_before_its_announce_holds")
class WithdrawalOfNobodyIsNothing(MemoryBackend):
    def withdraw(self, node_id, seq, ttl, *, keep=None):
        with self._reading() as run:
            known = node_id in run.records
        if known:
            super().withdraw(node_id, seq, ttl, keep=keep)


@breaks("test_a_withdrawal_with_a_lower_seq_is_refused")
class LateWithdrawalIsApplied(MemoryBackend):
    def withdraw(self, node_id, seq, ttl, *, keep=None):
        super().withdraw(node_id, seq + 1000, ttl, keep=keep)


@breaks("test_what_a_withdrawal_leaves_behind_stays_for_as_long_as_it_says")
class WithdrawnForEver(MemoryBackend):
    def withdraw(self, node_id, seq, ttl, *, keep=None):
        super().withdraw(node_id, seq, 1000 * ttl, keep=keep)


@breaks("test_what_a_withdrawal_leaves_behind_stays_for_as_long_as_it_says")
class WithdrawnIsMerelyGone(MemoryBackend):
    def roster(self, seen=None, timeout=0.0):
        return altered(super().roster(seen, timeout), withdrawn=frozenset())


@breaks("test_who_comes_back_is_no_longer_withdrawn")
class OnceWithdrawnStaysSo(MemoryBackend):
    def withdraw(self, node_id, seq, ttl, *, keep=None):
        super().withdraw(node_id, seq, ttl, keep=keep)
        self.left = {*getattr(self, "left", ()), node_id}

    def roster(self, seen=None, timeout=0.0):
        return altered(super().roster(seen, timeout), withdrawn=frozenset(getattr(self, "left", ())))


# --- life and death


@breaks("test_a_silent_node_is_gone_after_its_ttl_and_not_before")
class DeadStay(MemoryBackend):
    def announce(self, node_id, seq, record, ttl, *, lead=True):
        return super().announce(node_id, seq, record, 100 * ttl, lead=lead)


@breaks("test_a_silent_node_is_gone_after_its_ttl_and_not_before")
class DiesEarly(MemoryBackend):
    def announce(self, node_id, seq, record, ttl, *, lead=True):
        return super().announce(node_id, seq, record, ttl / 2, lead=lead)


@breaks("test_a_leader_that_is_alive_keeps_all_that_it_has")
class KeepAliveRenewsNothing(MemoryBackend):
    def keep_alive(self, node_id, seq, ttl, *, lead=True, keep=0.0, group=""):
        with self._reading() as run:
            known = run.records.get(node_id)
            return run.answer(node_id, self._store.now(), known=known is not None and known.seq == seq)


@breaks("test_a_silent_node_is_gone_after_its_ttl_and_not_before")
class KeepAliveRevives(MemoryBackend):
    def announce(self, node_id, seq, record, ttl, *, lead=True):
        self.last = record
        return super().announce(node_id, seq, record, ttl, lead=lead)

    def keep_alive(self, node_id, seq, ttl, *, lead=True, keep=0.0, group=""):
        answer = super().keep_alive(node_id, seq, ttl, lead=lead, keep=keep, group=group)
        return answer if answer.known else self.announce(node_id, seq, self.last, ttl, lead=lead)


@breaks("test_a_silent_node_is_gone_after_its_ttl_and_not_before")
class KeepAliveIgnoresSeq(MemoryBackend):
    def keep_alive(self, node_id, seq, ttl, *, lead=True, keep=0.0, group=""):
        with self._reading() as run:
            known = run.records.get(node_id)
        return super().keep_alive(node_id, known.seq if known else seq, ttl, lead=lead, keep=keep, group=group)


@breaks("test_a_wiped_store_knows_nobody")
class ClientThinksItIsKnown(MemoryBackend):
    def keep_alive(self, node_id, seq, ttl, *, lead=True, keep=0.0, group=""):
        return replace(super().keep_alive(node_id, seq, ttl, lead=lead, keep=keep, group=group), known=True)


# --- the lease


@breaks("test_a_vacant_lease_is_taken_by_whoever_asks")
class LeaseIsForcedUponAll(MemoryBackend):
    def announce(self, node_id, seq, record, ttl, *, lead=True):
        return super().announce(node_id, seq, record, ttl, lead=True)


@breaks("test_the_lease_is_held_by_one")
class AllLead(MemoryBackend):
    def announce(self, node_id, seq, record, ttl, *, lead=True):
        return replace(super().announce(node_id, seq, record, ttl, lead=lead), leads=lead)


@breaks("test_a_leader_that_is_alive_keeps_all_that_it_has")
class LeaseIsNotRenewed(MemoryBackend):
    def keep_alive(self, node_id, seq, ttl, *, lead=True, keep=0.0, group=""):
        with self._reading() as run:
            before = None if run.lease is None else run.lease.expires
        answer = super().keep_alive(node_id, seq, ttl, lead=lead, keep=keep, group=group)
        with self._reading() as run:
            if run.lease is not None and before is not None:
                run.lease.expires = before
        return answer


@breaks("test_a_silent_node_is_gone_after_its_ttl_and_not_before")
class LeaseOutlivesItsOwner(MemoryBackend):
    def announce(self, node_id, seq, record, ttl, *, lead=True):
        answer = super().announce(node_id, seq, record, ttl, lead=lead)
        with self._reading() as run:
            if run.lease is not None:
                run.lease.expires = math.inf
        return answer


@breaks("test_a_silent_node_is_gone_after_its_ttl_and_not_before")
class LeaseIsStolen(MemoryBackend):
    def keep_alive(self, node_id, seq, ttl, *, lead=True, keep=0.0, group=""):
        with self._reading() as run:
            run.lease = None
        return super().keep_alive(node_id, seq, ttl, lead=lead, keep=keep, group=group)


@breaks("test_a_withdrawal_gives_the_lease_up")
class LeaverTakesTheLeaseAlong(MemoryBackend):
    def withdraw(self, node_id, seq, ttl, *, keep=None):
        with self._reading() as run:
            lease = run.lease
        super().withdraw(node_id, seq, ttl, keep=keep)
        with self._reading() as run:
            run.lease = lease


@breaks("test_a_keep_alive_without_lead_gives_the_lease_up")
class NobodyStepsDown(MemoryBackend):
    def keep_alive(self, node_id, seq, ttl, *, lead=True, keep=0.0, group=""):
        with self._reading() as run:
            holds = run.lease is not None and run.lease.owner == node_id
        return super().keep_alive(node_id, seq, ttl, lead=lead or holds, keep=keep, group=group)


@breaks("test_lease_left_says_how_long")
class LeaseLeftIsMilliseconds(MemoryBackend):
    def keep_alive(self, node_id, seq, ttl, *, lead=True, keep=0.0, group=""):
        answer = super().keep_alive(node_id, seq, ttl, lead=lead, keep=keep, group=group)
        return replace(answer, lease_remaining=answer.lease_remaining * 1000)


@breaks("test_an_unknown_node_never_leads")
class StrangerLeads(MemoryBackend):
    def keep_alive(self, node_id, seq, ttl, *, lead=True, keep=0.0, group=""):
        with self._reading() as run:
            if run.lease is None and lead:
                run.lease = Lease(node_id, self._store.now() + ttl)
        return super().keep_alive(node_id, seq, ttl, lead=lead, keep=keep, group=group)


@breaks("test_a_keep_alive_shows_the_present_register")
class KeepAliveIsBlind(MemoryBackend):
    def keep_alive(self, node_id, seq, ttl, *, lead=True, keep=0.0, group=""):
        answer = super().keep_alive(node_id, seq, ttl, lead=lead, keep=keep, group=group)
        return answer if answer.known else replace(answer, token=None)
