"""Implements level 2 for a store whose keys expire, with a few members that an author writes.

The register, the lease, the history, each node and each page is a value of its own. Each change is a compare-and-set of
one value. Nodes compare no clocks: the store lets values expire, and a node measures the lease on its own clock.
"""

from __future__ import annotations

import dataclasses
import secrets
import time
from abc import abstractmethod
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from rdzv_core.backend import (
    HISTORY_LENGTH,
    CoordinationBackend,
    KeepAliveAnswer,
    Roster,
    RosterEntry,
    Token,
    live_run_error,
)
from rdzv_core.errors import RendezvousStateError

__all__ = ["HISTORY", "LEASE", "NODES", "NOTHING", "REGISTER", "KeyValueBackend", "Stored"]

REGISTER = "run.register"
"""The key of the register. ``runs`` lists the runs that have it, or a node."""
LEASE = "run.lease"
"""The key that the leader writes at each keep-alive."""
HISTORY = "history"
"""The key of the history. ``remembered_runs`` lists the runs that have it."""
NODES = "node."
"""The prefix of the keys of records and tombstones."""

FIRST_KEEP = 900.0
"""Seconds that a new register lives until a leader's keep-alive says how long to keep it."""

HISTORY_BYTES = 500_000
"""The largest history: many stores refuse values of more than 1 MB."""


class _Value(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    ttl: float
    """Seconds that the value lives after this write."""
    first: int = 0
    """The version of a node's first write. It is stored as 0 in that write itself, and in all other values."""


class _Register(_Value, frozen=True, kw_only=True):
    state: bytes
    token: str


class _Lease(_Value, frozen=True, kw_only=True):
    leader: str | None
    """None if it was given up."""


class _Node(_Value, frozen=True, kw_only=True):
    id: str
    seq: int
    record: bytes | None
    """None if the node has withdrawn: the value is its tombstone."""


class _Page(_Value, frozen=True, kw_only=True):
    content: bytes


class _History(_Value, frozen=True, kw_only=True):
    entries: tuple[bytes, ...]


_AnyValue = TypeVar("_AnyValue", bound=_Value)
Stored = tuple[bytes | None, int]
"""A value, and its version: a number that grows with each write to the store. The value is None if there is none."""

NOTHING: Stored = None, 0


class KeyValueBackend(CoordinationBackend):
    """Level 2 on a store whose keys expire.

    A backend implements ``name``, ``close`` and four members that read and write the values of one run. It may override
    ``runs`` and ``examine``. Keys are words of letters and digits, separated by full stops.

    A keep-alive makes four calls, one after the other. So each call has to return or raise within a second.

    Args:
        run_id: The run.
    """

    def __init__(self, run_id: str) -> None:
        self.run_id = run_id
        self._lease_seen: tuple[_Lease | None, float] = None, 0.0
        """The lease as last read, and when it had changed, by this machine's clock."""
        self._has_waited = False
        self._lease_reported: _Lease | None = None
        """The lease before the first wait, or when a wait last ended because it was given up."""
        self._kept: tuple[str, float] = "", 0.0
        """The pages that this leader last kept, and when it has to do so again."""

    # --- what an author writes

    @abstractmethod
    def read_value(self, key: str) -> Stored:
        """Return a value and its version. If there is none, return None and the version for the first write."""

    @abstractmethod
    def write_value(self, key: str, value: bytes, ttl: float, version: int) -> int | None:
        """Store a value for ``ttl`` seconds if the version is still this one.

        Returns:
            The new version. None if another client has written: nothing was changed.
        """

    @abstractmethod
    def watch_values(
        self, prefix: str, is_news: Callable[[Mapping[str, Stored]], bool], timeout: float
    ) -> Mapping[str, Stored]:
        """Return all values whose keys begin with ``prefix``, which ends with a full stop, by their keys.

        Wait until ``is_news`` accepts them, or ``timeout`` seconds have passed. Call it for the values as they are, and
        again within a second when one is written or expires.
        """

    @abstractmethod
    def delete_values(self) -> None:
        """Delete all values of the run."""

    # --- the register

    def get_state(self) -> tuple[bytes, Token] | None:
        """Read the register."""
        return _content(self._read(REGISTER, _Register))

    def set_state(self, state: bytes, token: Token | None = None) -> tuple[bytes, Token, bool] | None:
        """Write the register if its token is still ``token``. It lives for as long as the leader last said."""

        def write(held: _Register | None) -> _Register | None:
            if token != _token(held):
                return None
            ttl = FIRST_KEEP if held is None else held.ttl
            return _Register(state=bytes(state), token=secrets.token_hex(8), ttl=ttl)

        held, written = self._change(REGISTER, _Register, write)
        return None if held is None else (held.state, held.token, written)

    def wait_state(self, token: Token | None, timeout: float) -> tuple[bytes, Token] | None:
        """Block until the register's token differs, the register is lost, or a lease is given up or expires."""
        had_leader = False
        if not self._has_waited:
            self._lease_reported, self._has_waited = self._read(LEASE, _Lease), True

        def is_news(stored: Mapping[str, Stored]) -> bool:
            nonlocal had_leader
            lease = lease_in(stored)
            if lease is not None:
                had_leader = lease.leader is not None
            was_given_up = lease is not None and lease.leader is None and lease != self._lease_reported
            return was_given_up or (had_leader and lease is None) or token != _token(register_in(stored))

        def lease_in(stored: Mapping[str, Stored]) -> _Lease | None:
            return self._decode(LEASE, _Lease, stored.get(LEASE, NOTHING))

        def register_in(stored: Mapping[str, Stored]) -> _Register | None:
            return self._decode(REGISTER, _Register, stored.get(REGISTER, NOTHING))

        stored = self.watch_values("run.", is_news, timeout)
        if _token(register := register_in(stored)) != token:
            return _content(register)
        self._lease_reported = lease_in(stored)
        return None

    # --- nodes and the lease

    def announce(self, node_id: str, seq: int, record: bytes, ttl: float, *, lead: bool = True) -> KeepAliveAnswer:
        """Store the node's record, and take the lease if it is free."""

        def write(held: _Node | None) -> _Node | None:
            if held is not None and (held.seq, held.record is None) > (seq, False):
                return None
            arrival = 0 if held is None or held.record is None else held.first
            return _Node(id=node_id, seq=seq, record=bytes(record), ttl=ttl, first=arrival)

        _, known = self._change(_node(node_id), _Node, write)
        return self._answer(node_id, ttl, known=known, lead=lead)

    def keep_alive(
        self, node_id: str, seq: int, ttl: float, *, lead: bool = True, keep: float = 0.0, group: str = ""
    ) -> KeepAliveAnswer:
        """Renew the record; for a leader also its lease, the register and the pages."""

        def renew(held: _Node | None) -> _Node | None:
            if held is None or held.seq != seq or held.record is None:
                return None
            return replace(held, ttl=ttl)

        _, known = self._change(_node(node_id), _Node, renew)
        answer = self._answer(node_id, ttl, known=known, lead=lead)
        if answer.leads and keep > 0:
            self._keep_if_due(keep, _pages(group))
        return answer

    def withdraw(self, node_id: str, seq: int, ttl: float, *, keep: float | None = None) -> None:
        """Replace the record by a tombstone, and give up the lease."""

        def bury(held: _Node | None) -> _Node | None:
            return None if held is not None and held.seq > seq else _Node(id=node_id, seq=seq, record=None, ttl=ttl)

        _, buried = self._change(_node(node_id), _Node, bury)
        if buried:
            self._answer(node_id, ttl, known=True, lead=False)
            if keep is not None:
                self._keep_after_end(keep)

    def roster(self, seen: Hashable | None = None, timeout: float = 0.0) -> Roster | None:
        """Read the nodes. Block while their version is ``seen``."""
        last: tuple[Mapping[str, bytes | None], Roster] = {}, self._roster({})

        def is_news(stored: Mapping[str, Stored]) -> bool:
            nonlocal last
            contents = {key: content for key, (content, _) in stored.items()}
            if contents != last[0]:  # else a node was kept alive
                last = contents, self._roster(stored)
            return last[1].version != seen

        self.watch_values(NODES, is_news, timeout)
        return None if last[1].version == seen else last[1]

    def _roster(self, stored: Mapping[str, Stored]) -> Roster:
        held = (self._decode(key, _Node, value) for key, value in stored.items())
        nodes = sorted((node for node in held if node is not None), key=lambda node: node.first)
        records = tuple(
            RosterEntry(node_id=node.id, arrival=node.first, record=node.record)
            for node in nodes
            if node.record is not None
        )
        withdrawn = frozenset(node.id for node in nodes if node.record is None)
        return Roster(version=(records, withdrawn), records=records, withdrawn=withdrawn)

    def _answer(self, node_id: str, ttl: float, *, known: bool, lead: bool) -> KeepAliveAnswer:
        """Take, renew or give up the lease, if the node is known; then answer its keep-alive."""

        def claim(held: _Lease | None) -> _Lease | None:
            leader = None if held is None else held.leader
            if known and (leader == node_id or (lead and leader is None)):
                return _Lease(leader=node_id if lead else None, ttl=ttl)
            return None

        lease, claimed = self._change(LEASE, _Lease, claim)
        if claimed and lead and not self._is_alive(node_id):  # it was withdrawn meanwhile
            return dataclasses.replace(self._answer(node_id, ttl, known=True, lead=False), known=False)
        if lease != self._lease_seen[0]:
            self._lease_seen = lease, time.monotonic()
        leader, left = None, 0.0
        if lease is not None and lease.leader is not None:
            leader, left = lease.leader, max(0.0, self._lease_seen[1] + lease.ttl - time.monotonic())
        token = _token(self._read(REGISTER, _Register))
        return KeepAliveAnswer(known=known, leads=known and leader == node_id, lease_remaining=left, token=token)

    def _is_alive(self, node_id: str) -> bool:
        node = self._read(_node(node_id), _Node)
        return node is not None and node.record is not None

    # --- pages and history

    def publish(self, group: str, pages: Sequence[bytes], keep: float) -> None:
        """Store the pages of a group. If it exists, only keep it longer."""
        for index, page in enumerate(pages):
            new = _Page(content=bytes(page), ttl=keep)

            def keep_longer(held: _Page | None, new: _Page = new) -> _Page:
                return new if held is None else replace(held, ttl=max(held.ttl, keep))

            self._change(f"{_pages(group)}{index}", _Page, keep_longer)

    def page(self, group: str, index: int) -> bytes | None:
        """Return one page, or None."""
        held = self._read(f"{_pages(group)}{index}", _Page)
        return None if held is None else held.content

    def remember(self, entry: bytes, keep: float) -> None:
        """Add an entry to the run's history."""
        self.replace_entry(b"", entry, keep)

    def replace_entry(self, old: bytes, new: bytes, keep: float) -> None:
        """Add an entry to the history, and delete another."""

        def add(held: _History | None) -> _History | None:
            entries = [entry for entry in (held.entries if held else ()) if entry != old]
            entries += [bytes(new)] if new else []
            while len(entries) > HISTORY_LENGTH or sum(map(len, entries)) > HISTORY_BYTES:
                del entries[0]
            return _History(entries=tuple(entries), ttl=keep if held is None else max(keep, held.ttl))

        self._change(HISTORY, _History, add)

    def history(self) -> tuple[bytes, ...]:
        """Return the entries, oldest first."""
        held = self._read(HISTORY, _History)
        return () if held is None else held.entries

    # --- the whole run

    def forget(self) -> None:
        """Delete the run, unless nodes are alive."""
        roster = self._roster(self.watch_values(NODES, lambda _: True, 0.0))
        if roster.records:
            raise live_run_error([entry.node_id for entry in roster.records], run_id=self.run_id, backend=self.name)
        self.delete_values()

    # --- reads and writes

    def _read(self, key: str, kind: type[_AnyValue]) -> _AnyValue | None:
        return self._decode(key, kind, self.read_value(key))

    def _change(
        self, key: str, kind: type[_AnyValue], edit: Callable[[_AnyValue | None], _AnyValue | None]
    ) -> tuple[_AnyValue | None, bool]:
        """Replace a value by what ``edit`` makes of it, unless that is None. Return the value, and whether it is new.

        If another client writes first, ``edit`` gets the value of that client.
        """
        while True:
            stored = self.read_value(key)
            held = self._decode(key, kind, stored)
            new = edit(held)
            if new is None:
                return held, False
            version = self._write(key, new, stored[1])
            if version is not None:
                return new if new.first else replace(new, first=version), True

    def _keep_if_due(self, seconds: float, pages: str) -> None:
        """Keep register and pages once half of the time is over, or when a node that left has shortened it."""
        register = self._read(REGISTER, _Register)
        kept, due = self._kept
        if register is None or register.ttl != seconds or pages != kept or time.monotonic() >= due:
            due = time.monotonic() + seconds / 2
            self._change(REGISTER, _Register, lambda held: None if held is None else replace(held, ttl=seconds))
            self._keep_pages(seconds, pages)
            self._kept = pages, due  # after an error, the next keep-alive tries again

    def _keep_after_end(self, seconds: float) -> None:
        """All nodes of a job do this at once. One of them is enough to write the pages, and to renew the register."""
        while (register := self._decode(REGISTER, _Register, stored := self.read_value(REGISTER))) is not None:
            version = self._write(REGISTER, replace(register, ttl=seconds), stored[1])
            if register.ttl == seconds:
                return
            if version is not None:
                break
        self._keep_pages(seconds, "page.")

    def _keep_pages(self, seconds: float, pages: str) -> None:
        for key, stored in self.watch_values(pages, lambda _: True, 0.0).items():
            page = self._decode(key, _Page, stored)
            if page is not None:
                self._write(key, replace(page, ttl=seconds), stored[1])  # it never changes, so a lost race is harmless

    def _write(self, key: str, value: _Value, version: int) -> int | None:
        if not isinstance(value, _Node):  # a renewal then has the same bytes, which a store need not write again
            value = replace(value, first=0)
        return self.write_value(key, msgspec.msgpack.encode(value), value.ttl, version)

    def _decode(self, key: str, kind: type[_AnyValue], stored: Stored) -> _AnyValue | None:
        content, version = stored
        if content is None:
            return None
        try:
            value = msgspec.msgpack.decode(content, type=kind)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise RendezvousStateError(
                f"The value '{key}' of run {self.run_id!r} cannot be read: {error}. Another program wrote it, or "
                "another version of rdzv-core. Use the same version on all nodes, or another run id.",
                run_id=self.run_id,
                backend=self.name,
            ) from error
        return value if value.first else replace(value, first=version)


def _token(register: _Register | None) -> Token | None:
    return None if register is None else register.token


def _content(register: _Register | None) -> tuple[bytes, Token] | None:
    return None if register is None else (register.state, register.token)


def _node(node_id: str) -> str:
    return f"{NODES}{_word(node_id)}"


def _pages(group: str) -> str:
    return f"page.{_word(group)}."


def _word(text: str) -> str:
    return f"x{text.encode().hex()}"
