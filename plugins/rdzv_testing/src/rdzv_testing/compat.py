"""The names of laws and the helpers that earlier releases offered to the tests of a backend."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

_TRIES = 5
_RENEWALS_PER_TTL = 6
"""Both are only margins for a slow machine."""

_EXPIRY = "test_a_silent_node_is_gone_after_its_ttl_and_not_before"
_RENEWAL = "test_a_leader_that_is_alive_keeps_all_that_it_has"
_WITHDRAWAL = "test_what_a_withdrawal_leaves_behind_stays_for_as_long_as_it_says"
RENAMED_LAWS = {
    "test_a_leaders_pulse_keeps_register_and_pages": _RENEWAL,
    "test_a_pulse_of_another_seq_is_not_known": _EXPIRY,
    "test_a_pulse_renews_the_record": _RENEWAL,
    "test_a_pulse_shows_the_present_register": "test_a_keep_alive_shows_the_present_register",
    "test_a_pulse_without_lead_gives_the_lease_up": "test_a_keep_alive_without_lead_gives_the_lease_up",
    "test_a_withdrawal_without_keep_takes_nothing_along": _WITHDRAWAL,
    "test_a_withdrawn_node_shows_as_withdrawn_for_one_ttl": _WITHDRAWAL,
    "test_an_expired_record_leaves_within_a_second_and_not_before": _EXPIRY,
    "test_no_pulse_revives_an_expired_record": _EXPIRY,
    "test_register_and_pages_survive_their_keep_and_no_longer": _WITHDRAWAL,
    "test_the_lease_ends_by_expiry": _EXPIRY,
    "test_the_lease_is_renewed_by_pulses": _RENEWAL,
}
"""For each law that a backend's tests may name as a weakness: the law that checks it today."""


def ends(suite: Any, what: str, holds: Callable[[], bool], *, earliest: float, latest: float) -> None:
    """Check that ``holds`` becomes false between two times of ``time.monotonic``."""
    # end_after_ttl() adds these times again.
    began = earliest - suite.ttl
    done = latest - suite.ttl - suite.soon
    suite.end_after_ttl({what: holds}, began, done)


def holds_for(suite: Any, seconds: float, look: Callable[[], None], *, begin: Callable[[], None], lasts: float) -> None:
    """Check for ``seconds`` that a value which is renewed does not expire. Try up to five times on a slow machine.

    Args:
        suite: The test class.
        seconds: How long to check.
        look: Renews the value, and asserts that it still exists.
        begin: Creates the value.
        lasts: Seconds for which the value lasts without a renewal.
    """
    for tries_left in reversed(range(_TRIES)):
        last_success = time.monotonic()
        begin()
        end = time.monotonic() + seconds
        try:
            while (began := time.monotonic()) < end:
                look()
                last_success = began
                time.sleep(suite.ttl / _RENEWALS_PER_TTL)
            return
        except AssertionError:
            if not tries_left:
                raise
            was_renewed_in_time = time.monotonic() - last_success < lasts
            if was_renewed_in_time:  # so the backend is at fault, and not a slow machine
                raise
