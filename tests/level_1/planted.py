"""Faults that are planted in the adapter, to show that the checks find them."""

from __future__ import annotations

import random
from dataclasses import replace

from rdzv_core.kit.register_coordination.backend import RegisterCoordination
from rdzv_core.kit.register_coordination.hints import Hints
from rdzv_core.kit.register_coordination.watch import ExpiryTracker
from rdzv_engine.wire import decode_page, encode_page


def records_expire_early() -> None:
    has_expired = ExpiryTracker._has_expired
    ExpiryTracker._has_expired = lambda self, key, ttl, now: has_expired(self, key, ttl and ttl / 4, now)


def a_lost_race_is_overwritten() -> None:
    """The loser sends its old value again, with the winner's token."""
    write = RegisterCoordination._write

    def overwrite(self, stored, token):
        return write(self, stored, token) or write(self, stored, self._level_1.get_state()[1])

    RegisterCoordination._write = overwrite


def nodes_read_different_pages() -> None:
    page = RegisterCoordination.page

    def read_shuffled(self, group, index):
        stored = decode_page(page(self, group, index))
        others = {
            node_id: rank for node_id, rank in stored.rank_by_id.items() if rank
        }  # without rank 0, no round starts
        shuffled = zip(others, random.sample(list(others.values()), len(others)), strict=True)
        return encode_page(replace(stored, rank_by_id={**stored.rank_by_id, **dict(shuffled)}))

    RegisterCoordination.page = read_shuffled


def records_never_expire() -> None:
    ExpiryTracker._live_nodes = lambda self, nodes, now: nodes


def hints_are_dropped() -> None:
    Hints.take = lambda self, hint: None


def records_stay_after_leaving() -> None:
    RegisterCoordination.withdraw = lambda self, node_id, seq, ttl, keep=None: None


def a_success_is_stored_as_a_failure() -> None:
    set_state = RegisterCoordination.set_state

    def set_failed(self, state, *arguments, **keywords):
        return set_state(self, state.replace(b'"success"', b'"failed"'), *arguments, **keywords)

    RegisterCoordination.set_state = set_failed
