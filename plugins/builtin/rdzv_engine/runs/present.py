"""Reads what a run is doing now, and changes its register.

The *register* is the one value of a run that all nodes share. It holds the leader's latest decision, and expires unless
a leader renews it. Each node stores a *record* about itself, and the *roster* lists the live ones. *Pages* list the
members of a round. With a *run key*, all of these are signed.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from secrets import token_hex
from typing import Any

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousError, RendezvousStateError
from rdzv_core.events import Event, RoundDecided
from rdzv_core.kit.key_value import FIRST_KEEP
from rdzv_core.text import read_time
from rdzv_engine.machine.overview import Overview, overview
from rdzv_engine.machine.register import Register, page_count, rewritten
from rdzv_engine.machine.view import View
from rdzv_engine.node.node_lists import readable_records
from rdzv_engine.runs.past import hosts_of, past_of, read_events
from rdzv_engine.runtime.signed import SignedBackend
from rdzv_engine.wire import SIGNATURE_LENGTH, decode_page, decode_register, encode_register

READERS = 8
"""Threads that read the members of a run: a run of 1,000 nodes has 125 pages of them."""

LONGEST_WATCH = 60.0
"""Seconds that a look may wait to tell whether the nodes of a silent run are dead."""


def look(backend: CoordinationBackend, *, history: Callable[[], Sequence[bytes]] | None = None) -> Overview:
    """Say what a run is doing, or how it has ended.

    ``history`` replaces ``backend.history``. If you need the entries too, pass a cached one to read them only once.
    """
    try:
        view = read_view(backend)
    except RendezvousStateError as error:
        return Overview(state="unreadable", sentence=str(error), nodes=())

    events: tuple[Event, ...] = ()
    lost_at = ""
    with suppress(RendezvousError):  # the present is worth showing without the past
        read_history = history or backend.history
        entries = read_history()
        events = tuple(read_events(entries, has_nodes=bool(view.records)))

        # A run that is signed with another key looks empty.
        looks_empty = not (events or view.register or view.records)
        if looks_empty and (sentence := _explain_key(backend, entries)):
            return Overview(state="unreadable", sentence=sentence, nodes=())

        is_open = view.register is not None and view.register.closed is None
        silence = _silence(backend, events) if is_open else None
        if silence and view.register is not None:
            ttl = view.register.rules.ttl
            if not _may_be_unrenewed(events, silence, ttl):
                lost_at = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(time.time() - silence))

            # Live nodes would have renewed the register, so these records may be those of dead ones.
            if view.records and silence > ttl:
                _await_expiry(backend, ttl)
                view = read_view(backend)

    hosts = hosts_of(events) | {record.node_id: record.addr for record in view.records}
    return overview(replace(view, hosts=hosts), replace(past_of(events), lost_at=lost_at))


def _explain_key(backend: CoordinationBackend, entries: Sequence[bytes]) -> str:
    """Say that the history has a different run key than this process; nothing if it has not."""
    if isinstance(backend, SignedBackend) and backend.has_refused_entries:
        return "The run is signed with a different key than RDZV_RUN_KEY, or with none."

    # A signed entry has its JSON after the signature.
    is_signed = any(entry.startswith(b'{"event":', SIGNATURE_LENGTH) for entry in entries)
    return "The run is signed. To read it, set RDZV_RUN_KEY to its key." if is_signed else ""


def read_view(backend: CoordinationBackend) -> View:
    """Read the register, the records and the members of a run."""
    state = backend.get_state()
    roster = backend.roster()
    assert roster is not None  # only a wait for a change ends without one

    register = decode_register(state[0]) if state is not None else None
    members = None
    if register is not None and register.round_id:  # a run may be closed before its first round
        members = _read_members(backend, register)
    return View(register=register, records=tuple(readable_records(roster)), withdrawn=roster.withdrawn, members=members)


def _read_members(backend: CoordinationBackend, register: Register) -> dict[str, int] | None:
    """Return the rank of each member, by node id; None if a page is missing or damaged."""
    read_page = partial(backend.page, register.round_id)
    ranks: dict[str, int] = {}
    with ThreadPoolExecutor(READERS) as readers, suppress(RendezvousStateError):
        for data in readers.map(read_page, range(page_count(register.world))):
            page = decode_page(data or b"")
            if page.round_id == register.round_id:
                ranks.update(page.ranks)
    return ranks if len(ranks) == register.world else None


def _silence(backend: CoordinationBackend, events: Sequence[Event]) -> float | None:
    """Seconds since a leader last renewed the register; None if that is unknown.

    Each renewal makes the register last for ``keep`` seconds, which a decision in the history tells.
    """
    decision = _last_decision(events)
    if decision is None:
        return None
    seconds_left = backend.expires_in()
    if seconds_left is None:
        return None  # this backend cannot tell

    silence = decision.keep - seconds_left
    if seconds_left == math.inf and (decided_at := read_time(decision.at)):
        silence = time.time() - decided_at  # no keep-alive has followed the first round

    is_plausible = 0 <= silence < time.time()  # the history may hold any number
    return silence if is_plausible else None


def _may_be_unrenewed(events: Sequence[Event], silence: float, ttl: float) -> bool:
    """Whether the register expires when a new one would. If no leader has renewed it, ``silence`` is wrong."""
    decision = _last_decision(events)
    decided_at = read_time(decision.at) if decision is not None else None
    if decision is None or not decided_at:
        return False

    expires_at = time.time() - silence + decision.keep
    new_register_expires_at = decided_at + FIRST_KEEP
    return abs(expires_at - new_register_expires_at) <= ttl


def _last_decision(events: Sequence[Event]) -> RoundDecided | None:
    for event in reversed(events):
        if isinstance(event, RoundDecided) and event.keep:  # older releases do not tell it
            return event
    return None


def _await_expiry(backend: CoordinationBackend, ttl: float) -> None:
    """Wait until the records expire, or a leader renews the register.

    On a store without a clock, records expire only for a reader that has watched them for one TTL.
    """
    deadline = time.monotonic() + min(ttl + 2, LONGEST_WATCH)
    seconds_left = backend.expires_in() or 0.0
    while time.monotonic() < deadline:
        roster = backend.roster()
        if not roster or not roster.records:
            return
        backend.roster(roster.version, 0.5)  # waits for a change

        seconds_left_before = seconds_left
        seconds_left = backend.expires_in() or 0.0
        if seconds_left > seconds_left_before:
            return  # a leader lives


def rewrite(backend: CoordinationBackend, change: Callable[[Register], dict[str, Any] | None]) -> Register | None:
    """Change the register, and return it. ``change`` returns the new values of some fields, or None to leave it."""
    stored = backend.get_state()
    while stored is not None:
        state, token = stored
        register = decode_register(state)
        changes = change(register)
        if changes is None:
            return register

        changed = rewritten(register, token_hex(6), **changes)
        answer = backend.set_state(encode_register(changed), token)
        if answer is None:
            return None  # the register has expired meanwhile
        state, token, was_written = answer
        if was_written:
            return changed

        # A leader has written first, so try again with its register.
        stored = state, token
    return None
