"""The two lists of nodes in the store: the roster of live nodes, and the pages of a round's members."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from rdzv_core.backend import CoordinationBackend, Roster
from rdzv_core.errors import RendezvousConnectionError, RendezvousError, RendezvousStateError, visible
from rdzv_engine.machine.state.record import Record
from rdzv_engine.machine.state.register import Closed, Page, Register, page_count, page_index, paginate
from rdzv_engine.machine.state.view import View
from rdzv_engine.node.base.orders import Steps, ask
from rdzv_engine.wire import decode_page, decode_record, encode_page

_OTHER_ENTRY = (ValueError, LookupError, TypeError, RecursionError)
"""What reading an entry of the history raises if that is another event, or damaged."""

_LONGEST_HOST = 255
_LONGEST_TEXT = 1000
"""Characters that are taken from a host, and from another text, of the history."""


def publish_pages(members: Page, keep: float) -> Steps[tuple[Page, ...]]:
    """Store the pages of a round, and return them."""
    pages = paginate(members)
    yield from ask(CoordinationBackend.publish, members.round_id, [encode_page(page) for page in pages], keep)
    return pages


def read_page(register: Register, node_id: str) -> Steps[Page | None]:
    """Read the page that lists this node if it is a member; None if the page is missing."""
    index = page_index(node_id, page_count(register.member_count))
    data = yield from ask(CoordinationBackend.page, register.round_id, index)
    return None if data is None else decode_page(data)


def read_roster() -> Steps[Roster]:
    """Read all records."""
    roster = yield from ask(CoordinationBackend.roster, None, 0.0)  # from no known version, and without waiting
    assert roster is not None  # only a wait for a change ends without one
    return roster


def read_page_at(register: Register, index: int) -> Steps[Page | None]:
    """Read one page of the register's round; None if it is missing, or cannot be read."""
    data = yield from ask(CoordinationBackend.page, register.round_id, index)
    try:
        page = decode_page(data or b"")
    except RendezvousStateError:
        return None
    return page if page.round_id == register.round_id else None


def read_members(register: Register) -> Steps[dict[str, int] | None]:
    """Read all pages of the register's round; returns ids and ranks, or None if one cannot be read."""
    ranks: dict[str, int] = {}
    for index in range(page_count(register.member_count)):
        page = yield from read_page_at(register, index)
        if page is None:
            return None
        ranks.update(page.rank_by_id)
    return ranks if len(ranks) == register.member_count else None


def read_hosts() -> Steps[dict[str, str]]:
    """Read from the history the addresses of earlier members, by id. A node that is gone has no record any more."""
    try:
        entries = yield from ask(CoordinationBackend.history)
    except RendezvousError:  # the addresses are only for messages, so their lack must not fail the caller
        return {}

    # The event of a new round has the id and address of its leader, and those of the nodes that have joined.
    hosts: dict[str, str] = {}
    for entry in entries:
        with suppress(*_OTHER_ENTRY):  # skip the other events
            decided = json.loads(entry)
            hosts[decided["node_id"]] = decided["addr"]
            ids_with_hosts = zip(decided["joined_ids"], decided["joined"], strict=True)
            hosts.update(ids_with_hosts)
    return {node_id: _printable(host, _LONGEST_HOST) for node_id, host in hosts.items() if host}


def read_end(life: str) -> Steps[Closed | None]:
    """Read from the history how a life of the run has ended; None if it does not say, or this node may not read it."""
    try:
        entries = yield from ask(CoordinationBackend.history)
    except RendezvousError as error:
        is_temporary = isinstance(error, RendezvousConnectionError) and not error.permanent
        if is_temporary:
            raise  # a retry may find the end, and without it this node would run the job again

        # Go on without the history only if the store refuses just that. If it refuses all calls, this read raises.
        yield from ask(CoordinationBackend.get_state)
        return None

    for entry in reversed(entries):
        with suppress(*_OTHER_ENTRY):  # skip damaged entries
            event = json.loads(entry)
            if event["event"] == "run_closed" and event["life"] == life:
                return Closed(
                    by=_printable(event["by"]),
                    outcome=_printable(event["outcome"]),
                    reason=_printable(event["reason"]),
                    at=_printable(event["at"]),
                )
    return None


def _printable(value: object, longest: int = _LONGEST_TEXT) -> str:
    return visible(str(value)[:longest])


def read_view(register: Register | None, largest: float = math.inf) -> Steps[View]:
    """Read what a leader would see: the records, and the round's members unless they are more than ``largest``."""
    roster = yield from read_roster()
    members = None
    if register is not None and register.round_id:  # a round has formed
        is_small_enough = register.member_count <= largest
        if is_small_enough:
            members = yield from read_members(register)

    records = tuple(readable_records(roster))
    view = View(register=register, records=records, withdrawn_ids=roster.withdrawn, rank_by_member=members)
    if not view.absent_ids:  # no member lacks a record, so the records have all the hosts
        return view

    hosts = yield from read_hosts()
    return replace(view, host_by_id=hosts)


def readable_record(node_id: str, data: bytes) -> Record:
    """The record that is stored under an id.

    Raises:
        RendezvousStateError: It cannot be read, or says another id.
    """
    record = decode_record(data)
    if record.node_id != node_id:
        raise RendezvousStateError(f"It says that it is node '{record.node_id}'.")
    return record


def readable_records(roster: Roster) -> Iterator[Record]:
    """The records of a roster, without those that cannot be read."""
    for entry in roster.records:
        with suppress(RendezvousStateError):
            yield readable_record(entry.node_id, entry.record)
