"""Backends that break the laws of level 1."""

from __future__ import annotations

import random
import secrets
import threading
import time
from hashlib import sha256
from typing import Any

from rdzv_testing.memory import MemoryBackend, MemoryStore

from rdzv_core import open_handler
from rdzv_core.errors import RendezvousConnectionError, RendezvousError
from tests.testing.conformance.broken.flaws import TOO_LONG, FlawBackDoor, breaks

# --- the back door


@breaks("test_the_back_door_has_the_powers_that_it_declares")
class DoorThatPromisesTooMuch(MemoryBackend):
    @staticmethod
    def door(store: MemoryStore) -> Any:
        door = FlawBackDoor(store)
        del door.cut
        return door


# --- reading and writing


@breaks("test_the_name_is_a_word")
class NameIsASentence(MemoryBackend):
    name = "the memory of this process"


@breaks("test_write_seconds_is_a_constant_number")
class WriteSecondsIsText(MemoryBackend):
    write_seconds = "100ms"


@breaks("test_write_seconds_is_a_constant_number")
class MeasuresItsWrites(MemoryBackend):
    @property
    def write_seconds(self):
        return 0.1 + secrets.randbits(32) / 2**40


@breaks("test_a_fresh_register_is_empty")
class EmptyIsZeroBytes(MemoryBackend):
    def get_state(self):
        return super().get_state() or (b"", "0-none")


@breaks("test_the_first_write_needs_no_token")
class FirstWriteNeedsAToken(MemoryBackend):
    def set_state(self, state, token=None):
        return None if token is None else super().set_state(state, token)


@breaks("test_a_write_without_a_token_never_overwrites")
class NoTokenOverwrites(MemoryBackend):
    def set_state(self, state, token=None):
        held = self.get_state()
        return super().set_state(state, held[1] if token is None and held else token)


@breaks("test_what_was_written_is_what_everyone_reads")
class LosesAWrite(MemoryBackend):
    def set_state(self, state, token=None):
        if token is None:
            return super().set_state(state)
        held = self.get_state()
        return (state, "9-lost", True) if held and held[1] == token else (*held, False)


@breaks("test_a_write_behind_its_back_is_seen")
class ReadsItsOwnMemory(MemoryBackend):
    _cached = None

    def get_state(self):
        self._cached = self._cached or super().get_state()
        return self._cached

    def set_state(self, state, token=None):
        answer = super().set_state(state, token)
        self._cached = answer and answer[:2]
        return answer


@breaks("test_bytes_are_kept_exactly")
class TrimsNul(MemoryBackend):
    def set_state(self, state, token=None):
        return super().set_state(state.rstrip(b"\0"), token)


@breaks("test_the_first_write_needs_no_token")
class SwapsInARead(MemoryBackend):
    def get_state(self):
        content = super().get_state()
        return content and content[::-1]


@breaks("test_a_write_without_a_token_never_overwrites")
class SwapsInAWrite(MemoryBackend):
    def set_state(self, state, token=None):
        state, token, did_set = super().set_state(state, token)
        return token, state, did_set


@breaks("test_the_first_write_needs_no_token")
class SwapsATokenOfBytes(MemoryBackend):
    def set_state(self, state, token=None):
        state, token, did_set = super().set_state(state, token)
        return token.encode(), state, did_set


@breaks("test_a_damaged_or_foreign_token_is_a_lost_race")
class SwapsInALostWrite(MemoryBackend):
    def set_state(self, state, token=None):
        state, token, did_set = super().set_state(state, token)
        return (state, token, True) if did_set else (token, state, False)


@breaks("test_the_first_write_needs_no_token")
class ReturnsText(MemoryBackend):
    def set_state(self, state, token=None):
        state, token, did_set = super().set_state(state, token)
        return state.decode(), token, did_set


# --- races


class ComparesContent(MemoryBackend):
    """As torch's TCPStore does: whoever finds what it wanted to write takes it for its own."""

    def set_state(self, state, token=None):
        answer = super().set_state(state, token)
        return answer and (*answer[:2], answer[2] or answer[0] == state)


@breaks("test_first_calls_at_once_all_succeed")
class SetUpMeetsAnother(MemoryBackend):
    def set_state(self, state, token=None):
        if not getattr(self._store, "is_set_up", False):
            time.sleep(0.02)
            if getattr(self._store, "is_set_up", False):
                raise RendezvousConnectionError("The table exists already.")
            self._store.is_set_up = True
        return super().set_state(state, token)


@breaks("test_one_of_many_rivals_wins")
class ChecksThenActs(MemoryBackend):
    def set_state(self, state, token=None):
        held = self.get_state()
        if (held[1] if held else None) != token:
            return held and (*held, False)
        time.sleep(0.02)
        self._store.poke(self._run_id, state)
        return (state, self.get_state()[1], True)


@breaks("test_a_loser_is_shown_what_it_lost_to")
class LoserSeesItsOwn(MemoryBackend):
    def set_state(self, state, token=None):
        answer = super().set_state(state, token)
        return answer and (state, *answer[1:])


@breaks("test_of_rivals_with_equal_bytes_at_most_one_is_told_yes")
class BothAreToldYes(ComparesContent):
    pass


@breaks("test_it_is_safe_from_many_threads")
class OneBufferForAll(MemoryBackend):
    def set_state(self, state, token=None):
        self._buffer = state
        time.sleep(0.005)
        return super().set_state(self._buffer, token)


# --- tokens


@breaks("test_a_stale_token_never_wins")
class StaleTokenWins(MemoryBackend):
    def set_state(self, state, token=None):
        held = self.get_state()
        return super().set_state(state, held[1] if token and held else token)


@breaks("test_a_stale_token_never_wins_even_if_the_old_bytes_come_back")
class TokenIsContent(MemoryBackend):
    def get_state(self):
        held = super().get_state()
        return held and (held[0], sha256(held[0]).hexdigest())

    def set_state(self, state, token=None):
        held = super().get_state()
        matches = held is not None and token == sha256(held[0]).hexdigest()
        answer = super().set_state(state, held[1] if matches else token)
        return answer and (answer[0], sha256(answer[0]).hexdigest(), answer[2])


@breaks("test_a_stale_token_never_wins_even_if_the_store_counts_again")
class TokenIsACounter(MemoryBackend):
    def get_state(self):
        held = super().get_state()
        return held and (held[0], held[1].split("-")[0])

    def set_state(self, state, token=None):
        held = super().get_state()
        matches = held is not None and token == held[1].split("-")[0]
        answer = super().set_state(state, held[1] if matches else token)
        return answer and (answer[0], answer[1].split("-")[0], answer[2])


@breaks("test_no_token_wins_against_an_emptied_register")
class AnyTokenFillsTheVoid(MemoryBackend):
    def set_state(self, state, token=None):
        return super().set_state(state, token if self.get_state() else None)


@breaks("test_a_damaged_or_foreign_token_is_a_lost_race")
class DamagedTokenCrashes(MemoryBackend):
    def set_state(self, state, token=None):
        if token is not None:
            int(token.partition("-")[0])
        return super().set_state(state, token)


@breaks("test_a_damaged_or_foreign_token_is_a_lost_race")
class TrimsTokens(MemoryBackend):
    def set_state(self, state, token=None):
        return super().set_state(state, token.strip() if isinstance(token, str) else token)


@breaks("test_a_damaged_or_foreign_token_is_a_lost_race")
class RunsShareTokens(TokenIsContent):
    pass


# --- runs, life and death of a client


@breaks("test_two_runs_never_meet")
class RunsMeet(MemoryBackend):
    def __init__(self, store, run_id):
        super().__init__(store, run_id.replace("/", ":"))


@breaks("test_the_longest_run_id_works_or_is_refused_with_a_sentence")
class CutsLongRunIds(MemoryBackend):
    def __init__(self, store, run_id):
        super().__init__(store, run_id[:2048])


@breaks("test_the_longest_run_id_works_or_is_refused_with_a_sentence")
class RefusesLongRunIdsWithACode(MemoryBackend):
    def __init__(self, store, run_id):
        if len(run_id) > 2048:
            raise RendezvousError("ValidationException")
        super().__init__(store, run_id)


@breaks("test_close_is_idempotent_and_leaves_the_store_alone")
class CloseTakesAllAlong(MemoryBackend):
    def close(self):
        self._store.wipe(self._run_id)
        super().close()


@breaks("test_close_is_idempotent_and_leaves_the_store_alone")
class CloseTwiceCrashes(MemoryBackend):
    def close(self):
        if self._closed:
            raise RuntimeError("closed")
        super().close()


@breaks("test_it_survives_pickling_or_refuses_with_a_sentence")
class PicklesByAccident(MemoryBackend):
    def __reduce__(self):
        return type(self), (threading.Lock(),)


@breaks("test_a_node_opens_no_more_connections_than_stated")
class ConnectsForEachCall(MemoryBackend):
    """And closes no connection."""

    def _enter(self):
        self._store.connections = getattr(self._store, "connections", 0) + 1
        return super()._enter()


@breaks("test_a_slow_store_makes_calls_late_and_nothing_else")
class ConnectsAgainForEachLateAnswer(MemoryBackend):
    def _enter(self):
        if getattr(self._store, "is_slow", False):
            self._store.connections = getattr(self._store, "connections", 0) + 1
        return super()._enter()


@breaks("test_a_slow_store_makes_calls_late_and_nothing_else")
class NeverWaitsForALateAnswer(MemoryBackend):
    def _enter(self):
        if getattr(self._store, "is_slow", False):
            raise self._broken("The store has not answered in time")
        return super()._enter()


@breaks("test_two_nodes_meet_at_the_endpoint")
class CreatorForgetsTheRun(MemoryBackend):
    @classmethod
    def create(cls, store, params):
        return open_handler(params, lambda _: (cls(store, secrets.token_hex(4)), None))


# --- trouble


@breaks("test_a_lost_connection_is_a_connection_error_in_time")
class OutageIsPermanent(MemoryBackend):
    def _broken(self, what, *, maybe_applied=False):
        error = super()._broken(what, maybe_applied=maybe_applied)
        error.permanent = True
        return error


@breaks("test_a_lost_connection_is_a_connection_error_in_time")
class LeaksForeignErrors(MemoryBackend):
    def get_state(self):
        try:
            return super().get_state()
        except RendezvousConnectionError:
            raise ConnectionResetError(104, "Connection reset by peer") from None


@breaks("test_a_lost_connection_is_a_connection_error_in_time")
class HangsWithoutAStore(MemoryBackend):
    def set_state(self, state, token=None):
        try:
            return super().set_state(state, token)
        except RendezvousConnectionError:
            time.sleep(TOO_LONG)
            raise


@breaks("test_a_silent_store_is_a_connection_error_in_time")
class WaitsForAnAnswer(MemoryBackend):
    """Notices a refusal, but not silence."""

    @staticmethod
    def door(store):
        door = FlawBackDoor(store)
        door.silence = lambda: (setattr(store, "is_silent", True), store.cut())
        return door

    def get_state(self):
        try:
            return super().get_state()
        except RendezvousConnectionError:
            if getattr(self._store, "is_silent", False):
                time.sleep(TOO_LONG)
            raise


@breaks("test_the_random_numbers_of_the_job_are_left_alone")
class DrawsFromTheSeededGenerator(MemoryBackend):
    def get_state(self):
        try:
            return super().get_state()
        except RendezvousConnectionError:
            time.sleep(random.uniform(0.001, 0.002))
            return super().get_state()


@breaks("test_an_unsure_write_says_so_or_finds_out")
class RetriesAWrite(MemoryBackend):
    def set_state(self, state, token=None):
        try:
            return super().set_state(state, token)
        except RendezvousConnectionError:
            return super().set_state(state, token)


@breaks("test_an_unsure_write_says_so_or_finds_out")
class LeaksTheErrorOfAWrite(MemoryBackend):
    def _broken(self, what, *, maybe_applied=False):
        return TimeoutError("timed out")


class SureOfTheUnsure(MemoryBackend):
    def _broken(self, what, *, maybe_applied=False):
        return super()._broken(what)


@breaks("test_an_unsure_write_says_so_or_finds_out")
class SureOfAnUnsureWrite(SureOfTheUnsure):
    pass
