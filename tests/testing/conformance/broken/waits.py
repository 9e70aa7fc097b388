"""Backends that break the laws on waiting for a change."""

from __future__ import annotations

import math
import threading
import time
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from rdzv_testing.memory import MemoryBackend

from tests.testing.conformance.broken.flaws import TOO_LONG, breaks
from tests.testing.conformance.broken.records import altered

# --- waiting for the roster


@breaks("test_a_roster_that_differs_is_returned_at_once")
class ForeignVersionIsTheSame(MemoryBackend):
    def roster(self, seen=None, timeout=0.0):
        if isinstance(seen, str):
            time.sleep(min(timeout, TOO_LONG))
            return None
        return super().roster(seen, timeout)


@breaks("test_a_roster_that_is_the_same_blocks_until_the_timeout")
class RosterNeverWaits(MemoryBackend):
    def roster(self, seen=None, timeout=0.0):
        return super().roster(seen)


@breaks("test_a_new_round_wakes_rank_0_and_its_write_wakes_all")
class EveryRoundWins(MemoryBackend):
    def set_state_for(self, state, token, audience):
        held = self.get_state()
        return self.set_state(state, held and held[1])


@breaks("test_an_announce_wakes_the_roster")
class SleepsThroughAnnounces(MemoryBackend):
    def roster(self, seen=None, timeout=0.0):
        answer = super().roster(seen)
        if answer is None:
            time.sleep(min(timeout, TOO_LONG))
            answer = super().roster(seen)
        return answer


class VersionIs(MemoryBackend):
    """Has another idea of when a roster differs."""

    def version_of(self, run: Any) -> Any:
        raise NotImplementedError

    def roster(self, seen=None, timeout=0.0):
        until = time.monotonic() + min(timeout, TOO_LONG)
        while True:
            whole = super().roster()
            with self._reading() as run:
                version = self.version_of(run)
            if version != seen:
                return replace(whole, version=version)
            if time.monotonic() >= until:
                return None
            time.sleep(0.01)


@breaks("test_a_new_announce_wakes_the_roster")
class VersionIsMembership(VersionIs):
    def version_of(self, run):
        return tuple(run.records)


@breaks("test_a_withdrawal_wakes_the_roster")
class VersionCountsAnnounces(VersionIs):
    def version_of(self, run):
        return run.arrivals


@breaks("test_an_expiry_wakes_the_roster")
class ExpiryIsSilent(MemoryBackend):
    def _wait(self, subject, deadline, expiry):
        return super()._wait(subject, min(deadline, self._store.now() + TOO_LONG), math.inf)


@breaks("test_changes_compose_to_the_whole")
class ChangeForgetsTheGone(MemoryBackend):
    def roster(self, seen=None, timeout=0.0):
        return altered(super().roster(seen, timeout), gone=frozenset())


@breaks("test_changes_compose_to_the_whole")
class WholeRosterAsChange(MemoryBackend):
    def roster(self, seen=None, timeout=0.0):
        changed = super().roster(seen, timeout)
        return changed and replace(super().roster(), base=changed.base)


# --- waiting for the register


@breaks("test_a_register_that_differs_is_returned_at_once")
class WaitsOnAForeignToken(MemoryBackend):
    def wait_state(self, token, timeout):
        if token is not None and not isinstance(token, str):
            time.sleep(min(timeout, TOO_LONG))
            return None
        return super().wait_state(token, timeout)


@breaks("test_a_register_that_fell_back_is_returned_at_once")
class WaitsForGreater(MemoryBackend):
    def wait_state(self, token, timeout):
        until = time.monotonic() + min(timeout, TOO_LONG)
        while time.monotonic() < until:
            held = self.get_state()
            if held and (token is None or int(held[1].split("-")[0]) > int(token.split("-")[0])):
                return held
            time.sleep(0.01)
        return None


@breaks("test_a_lost_register_ends_the_wait")
class WaitsForTheLost(MemoryBackend):
    def wait_state(self, token, timeout):
        if token is not None and self.get_state() is None:
            time.sleep(min(timeout, TOO_LONG))
        return super().wait_state(token, timeout)


@breaks("test_a_register_that_is_the_same_blocks_until_the_timeout")
class NeverWaits(MemoryBackend):
    def wait_state(self, token, timeout):
        return super().wait_state(token, 0.0)


@breaks("test_a_write_wakes_the_waiters")
class SleepsThroughWrites(MemoryBackend):
    def wait_state(self, token, timeout):
        answer = super().wait_state(token, 0.0)
        if answer is None:
            time.sleep(min(timeout, TOO_LONG))
            answer = super().wait_state(token, 0.0)
        return answer


@breaks("test_giving_up_the_lease_wakes_the_waiters")
class StepsDownInSilence(MemoryBackend):
    def _lead(self, run, node_id, expires, *, wanted):
        run.lead(node_id, expires, wanted=wanted)
        run.leases_given_up = 0


@breaks("test_a_wait_blocks_nobody_else")
class OneLockForAll(MemoryBackend):
    """As a client with one socket and one mutex: whoever waits holds it."""

    def __init__(self, store, run_id):
        super().__init__(store, run_id)
        self._mutex = threading.Lock()

    def wait_state(self, token, timeout):
        with self._mutex:
            return super().wait_state(token, min(timeout, TOO_LONG))

    @contextmanager
    def _writing(self):
        with self._mutex, super()._writing() as run:
            yield run


@breaks("test_close_wakes_the_waiters")
class CloseForgetsTheWaiters(MemoryBackend):
    def close(self):
        threading.Timer(TOO_LONG, super().close).start()
