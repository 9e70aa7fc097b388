"""Reads what a run is doing now, and changes its register."""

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
        entries = (history or backend.history)()
        events = tuple(read_events(entries, has_nodes=bool(view.records)))
        if not (events or view.register or view.records) and (sentence := _explain_key(backend, entries)):
            return Overview(state="unreadable", sentence=sentence, nodes=())
        if view.register is not None and view.register.closed is None and (silence := _silence(backend, events)):
            if not _may_be_unrenewed(events, silence, view.register.rules.ttl):
                lost_at = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(time.time() - silence))
            if view.records and silence > view.register.rules.ttl:
                _await_expiry(backend, view.register.rules.ttl)
                view = read_view(backend)
    hosts = hosts_of(events) | {record.node_id: record.addr for record in view.records}
    return overview(replace(view, hosts=hosts), replace(past_of(events), lost_at=lost_at))


def _explain_key(backend: CoordinationBackend, entries: Sequence[bytes]) -> str:
    """Say that the history has a different run key than this process; nothing if it has not."""
    if isinstance(backend, SignedBackend) and backend.has_refused_entries:
        return "The run is signed with a different key than RDZV_RUN_KEY, or with none."
    is_signed = any(entry.startswith(b'{"event":', SIGNATURE_LENGTH) for entry in entries)
    return "The run is signed. To read it, set RDZV_RUN_KEY to its key." if is_signed else ""


def read_view(backend: CoordinationBackend) -> View:
    """Read the register, the records and the members of a run."""
    held, roster = backend.get_state(), backend.roster()
    assert roster is not None  # only a wait for a change ends without one
    register = decode_register(held[0]) if held is not None else None
    members = _read_members(backend, register) if register is not None and register.round_id else None
    return View(register=register, records=tuple(readable_records(roster)), withdrawn=roster.withdrawn, members=members)


def _read_members(backend: CoordinationBackend, register: Register) -> dict[str, int] | None:
    ranks: dict[str, int] = {}
    with ThreadPoolExecutor(READERS) as readers, suppress(RendezvousStateError):
        for data in readers.map(partial(backend.page, register.round_id), range(page_count(register.world))):
            page = decode_page(data or b"")
            ranks.update(page.ranks if page.round_id == register.round_id else {})
    return ranks if len(ranks) == register.world else None


def _silence(backend: CoordinationBackend, events: Sequence[Event]) -> float | None:
    """Seconds since a leader last renewed the register; None if that is unknown."""
    decided = _last_decision(events)
    if decided is None or (left := backend.expires_in()) is None:
        return None
    silence = decided.keep - left
    if left == math.inf and (began := read_time(decided.at)):  # no keep-alive has followed the first round
        silence = time.time() - began
    return silence if 0 <= silence < time.time() else None


def _may_be_unrenewed(events: Sequence[Event], silence: float, ttl: float) -> bool:
    """Whether the register expires when a new one would. If no leader has renewed it, ``silence`` is wrong."""
    decided = _last_decision(events)
    if decided is None or not (began := read_time(decided.at)):
        return False
    return abs(time.time() - silence + decided.keep - (began + FIRST_KEEP)) <= ttl


def _last_decision(events: Sequence[Event]) -> RoundDecided | None:
    return next((event for event in reversed(events) if isinstance(event, RoundDecided) and event.keep), None)


def _await_expiry(backend: CoordinationBackend, ttl: float) -> None:
    """Wait until the records expire, or a leader renews the register.

    On a store without a clock, records expire only for a reader that has watched them for one TTL.
    """
    end, left = time.monotonic() + min(ttl + 2, LONGEST_WATCH), backend.expires_in() or 0.0
    while time.monotonic() < end and (roster := backend.roster()) and roster.records:
        backend.roster(roster.version, 0.5)
        before, left = left, backend.expires_in() or 0.0
        if left > before:
            return


def rewrite(backend: CoordinationBackend, change: Callable[[Register], dict[str, Any] | None]) -> Register | None:
    """Change the register, and return it. ``change`` returns the new values of some fields, or None to leave it."""
    held = backend.get_state()
    while held is not None:
        register = decode_register(held[0])
        changes = change(register)
        if changes is None:
            return register
        changed = rewritten(register, token_hex(6), **changes)
        answer = backend.set_state(encode_register(changed), held[1])
        if answer is not None and answer[2]:
            return changed
        held = answer and answer[:2]
    return None
