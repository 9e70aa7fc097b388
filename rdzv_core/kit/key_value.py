"""Implements level 2 for a store whose keys expire, with a few methods that an author writes.

The register, the lease, the history, each node and each page is a value of its own. Each change is a compare-and-set of
one value. Nodes compare no clocks: the store lets values expire, and a node measures the lease on its own clock.
"""

from __future__ import annotations

import dataclasses
import secrets
import time
from abc import abstractmethod
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import NamedTuple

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

_REGISTER_AND_LEASE = "run."
"""The prefix of these two keys."""
_ALL_PAGES = "page."
"""The prefix of the keys of the pages of all groups."""

FIRST_KEEP = 900.0
"""Seconds that a new register lives until a leader's keep-alive says how long to keep it."""

HISTORY_BYTES = 500_000
"""The largest history: many stores refuse values of more than 1 MB."""


class _Value(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    ttl: float
    """Seconds that the value lives after this write."""
    first: int = 0
    """For a node: the store's version of the node's first write. It gives the order in which the nodes have arrived.

    A write cannot know its own version, so the first write stores 0, and a reader replaces 0 by the value's version.

    Values other than nodes always store 0, so a reader gets the version of their latest write. That is why two reads
    of the lease compare unequal if the lease was renewed between them.
    """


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


class _LeaseSeen(NamedTuple):
    lease: _Lease | None
    """The lease as last read."""
    changed_at: float
    """When this client first saw that write of the lease, by its own clock."""


class _Renewal(NamedTuple):
    pages_prefix: str
    """The pages that this leader has last renewed, together with the register."""
    next_at: float
    """When the leader has to renew them again."""


Stored = tuple[bytes | None, int]
"""A value, and its version: a number that grows with each write to the store. The value is None if there is none."""

NOTHING: Stored = None, 0
"""What ``read_value()`` may return for a missing key, if a first write takes the version 0."""


class KeyValueBackend(CoordinationBackend):
    """Level 2 on a store whose keys expire.

    A backend implements ``name``, ``close`` and four methods that read and write the values of one run. It may override
    ``runs`` and ``examine``. Keys are words of letters and digits, separated by full stops.

    A keep-alive makes four calls, one after the other. So each call has to return or raise within a second.

    Args:
        run_id: The run.
    """

    def __init__(self, run_id: str) -> None:
        self.run_id = run_id
        self._lease_seen = _LeaseSeen(lease=None, changed_at=0.0)
        self._has_waited = False
        self._lease_reported: _Lease | None = None
        """The lease that the caller of ``wait_state`` knows of already, so that it must not end a wait."""
        self._last_renewal = _Renewal(pages_prefix="", next_at=0.0)

    # --- what an author writes

    @abstractmethod
    def read_value(self, key: str) -> Stored:
        """Read one value of the run.

        Args:
            key: Its key, of up to 140 characters. It does not contain the run id.

        Returns:
            The value and its version. If there is none, or it has expired: None, and the version that the first write
                must pass to :meth:`write_value`, as in :data:`NOTHING`.

        Raises:
            RendezvousConnectionError: The store cannot be reached, or does not answer in time.
            RendezvousStateError: The stored data cannot be read.
        """

    @abstractmethod
    def write_value(self, key: str, value: bytes, ttl: float, version: int) -> int | None:
        """Store a value if the key's version is still this one. Check and write must be one atomic step.

        Args:
            key: Its key.
            value: The bytes, up to about 500 kB.
            ttl: Seconds after which the value expires, by the store's clock.
            version: The version that the caller has last seen.

        Returns:
            The new version. None if another client has written: nothing was changed.

        Raises:
            RendezvousConnectionError: The call has failed. It has ``maybe_applied`` if the store may have made the
                write. See :meth:`rdzv_core.backend.RendezvousBackend.set_state`.
        """

    @abstractmethod
    def watch_values(
        self, prefix: str, is_news: Callable[[Mapping[str, Stored]], bool], timeout: float
    ) -> Mapping[str, Stored]:
        """Read several values, and wait until ``is_news`` accepts them. Other threads make calls meanwhile.

        Args:
            prefix: The beginning of their keys. It ends with a full stop.
            is_news: Call it for the values as they are, and again within a second when one is written or expires.
            timeout: The longest wait, in seconds.

        Returns:
            All values whose keys begin with ``prefix``, with their versions, by their whole keys. Also after the
                timeout.

        Raises:
            RendezvousConnectionError: The store cannot be reached, or does not answer in time.
            RendezvousStateError: The stored data cannot be read.
        """

    @abstractmethod
    def delete_values(self) -> None:
        """Delete all values of the run.

        Raises:
            RendezvousConnectionError: The call has failed. It has ``maybe_applied`` if the store may have made the
                write.
        """

    # --- the register

    def get_state(self) -> tuple[bytes, Token] | None:
        """Read the register."""
        return _content(self._read(REGISTER, _Register))

    def set_state(self, state: bytes, token: Token | None = None) -> tuple[bytes, Token, bool] | None:
        """Write the register if its token is still ``token``. It lives for as long as the leader last said."""

        def write(current: _Register | None) -> _Register | None:
            if token != _token(current):
                return None
            ttl = FIRST_KEEP if current is None else current.ttl
            return _Register(state=bytes(state), token=secrets.token_hex(8), ttl=ttl)

        register, was_written = self._change(REGISTER, _Register, write)
        return None if register is None else (register.state, register.token, was_written)

    def wait_state(self, token: Token | None, timeout: float) -> tuple[bytes, Token] | None:
        """Block until the register's token differs from ``token``, and return the register.

        Return None after the timeout, if the register is lost, or as soon as the lease is given up or expires. The
        caller can then take the free lease with a keep-alive.
        """
        if not self._has_waited:  # a lease that was given up before the first wait is no news
            self._lease_reported = self._read(LEASE, _Lease)
            self._has_waited = True
        had_leader = False  # whether a leader held the lease when this wait last found the lease in the store

        def lease_in(stored: Mapping[str, Stored]) -> _Lease | None:
            return self._decode(LEASE, _Lease, stored.get(LEASE, NOTHING))

        def register_in(stored: Mapping[str, Stored]) -> _Register | None:
            return self._decode(REGISTER, _Register, stored.get(REGISTER, NOTHING))

        def is_news(stored: Mapping[str, Stored]) -> bool:
            """Return whether the wait must end: the lease has become free, or the register has another token."""
            nonlocal had_leader

            lease = lease_in(stored)
            if lease is None:  # it has expired, which is news only if this wait has seen a leader hold it
                has_become_free = had_leader
            elif lease.leader is None:  # its leader has given it up, which is news only once
                had_leader = False
                has_become_free = lease != self._lease_reported
            else:
                had_leader = True
                has_become_free = False
            if has_become_free:
                return True
            register = register_in(stored)
            return token != _token(register)

        stored = self.watch_values(_REGISTER_AND_LEASE, is_news, timeout)
        register = register_in(stored)
        if _token(register) != token:
            return _content(register)

        self._lease_reported = lease_in(stored)  # the same free lease must not end the next wait too
        return None

    # --- nodes and the lease

    def announce(self, node_id: str, seq: int, record: bytes, ttl: float, *, lead: bool = True) -> KeepAliveAnswer:
        """Store the node's record, and take the lease if it is free."""

        def write(current: _Node | None) -> _Node | None:
            newcomer = _Node(id=node_id, seq=seq, record=bytes(record), ttl=ttl)
            if current is None:
                return newcomer

            if current.record is None:  # a tombstone
                if current.seq >= seq:
                    return None  # the node has withdrawn since it sent this call
                return newcomer  # a node that comes back is the last in the order of arrival

            if current.seq > seq:
                return None  # the node has sent a newer record
            return replace(newcomer, first=current.first)  # a live node keeps its place in the order of arrival

        _, was_written = self._change(_node_key(node_id), _Node, write)
        return self._answer_keep_alive(node_id, ttl, known=was_written, lead=lead)

    def keep_alive(
        self, node_id: str, seq: int, ttl: float, *, lead: bool = True, keep: float = 0.0, group: str = ""
    ) -> KeepAliveAnswer:
        """Renew the record. A leader also renews its lease, and keeps register and pages for ``keep`` seconds."""

        def renew(current: _Node | None) -> _Node | None:
            if current is None or current.record is None:
                return None  # a late keep-alive must not bring back a node that has expired or withdrawn
            if current.seq != seq:
                return None  # the store has another record than the node thinks, so the node must announce again
            return replace(current, ttl=ttl)

        _, was_renewed = self._change(_node_key(node_id), _Node, renew)
        answer = self._answer_keep_alive(node_id, ttl, known=was_renewed, lead=lead)
        if answer.leads and keep > 0:  # 0 leaves the lifetime of register and pages as it is
            self._keep_if_due(keep, _pages_prefix(group))
        return answer

    def withdraw(self, node_id: str, seq: int, ttl: float, *, keep: float | None = None) -> None:
        """Replace the record by a tombstone, and give up the lease."""

        def write_tombstone(current: _Node | None) -> _Node | None:
            if current is not None and current.seq > seq:
                return None  # this call has arrived late
            return _Node(id=node_id, seq=seq, record=None, ttl=ttl)

        _, has_withdrawn = self._change(_node_key(node_id), _Node, write_tombstone)
        if not has_withdrawn:
            return  # the node may have come back since, and must keep its lease

        self._give_up_lease(node_id, ttl)
        if keep is not None:  # the job has ended or stopped, and `keep` is how long its register and pages stay
            self._keep_after_end(keep)

    def roster(self, seen: Hashable | None = None, timeout: float = 0.0) -> Roster | None:
        """Read the live records. Block while the roster's version is ``seen``, and return None after the timeout."""
        # is_news() keeps the latest roster here, with the bytes from which it was decoded. Both begin empty.
        roster = self._decode_roster({})
        decoded_contents: Mapping[str, bytes | None] = {}

        def is_news(stored: Mapping[str, Stored]) -> bool:
            nonlocal roster, decoded_contents

            # Most writes are keep-alives, which store the same bytes again. Decode all records only if bytes differ.
            contents = {key: content for key, (content, _) in stored.items()}
            if contents != decoded_contents:
                roster = self._decode_roster(stored)
                decoded_contents = contents
            return roster.version != seen

        self.watch_values(NODES, is_news, timeout)
        return None if roster.version == seen else roster

    def _decode_roster(self, stored: Mapping[str, Stored]) -> Roster:
        decoded = (self._decode(key, _Node, value) for key, value in stored.items())
        nodes = [node for node in decoded if node is not None]
        nodes.sort(key=lambda node: node.first)

        records = tuple(
            RosterEntry(node_id=node.id, arrival=node.first, record=node.record)
            for node in nodes
            if node.record is not None
        )
        withdrawn = frozenset(node.id for node in nodes if node.record is None)
        # Callers only compare versions, so the content can be its own version.
        return Roster(version=(records, withdrawn), records=records, withdrawn=withdrawn)

    def _give_up_lease(self, node_id: str, ttl: float) -> KeepAliveAnswer:
        """Free the lease if this node has it."""
        return self._answer_keep_alive(node_id, ttl, known=True, lead=False)

    def _answer_keep_alive(self, node_id: str, ttl: float, *, known: bool, lead: bool) -> KeepAliveAnswer:
        """Take, renew or give up the lease, and return the answer to the node's keep-alive.

        Args:
            node_id: The node.
            ttl: Seconds for its lease.
            known: Whether the store has accepted the node's call. If not, the lease is only read.
            lead: Whether the node wants to be the leader.
        """

        def update(current: _Lease | None) -> _Lease | None:
            """Return the lease to store, or None to write nothing, as when the store has refused the node's call."""
            if not known:
                return None
            leader = _leader(current)
            is_free_or_ours = leader in (None, node_id)
            if lead and is_free_or_ours:  # take it, or renew it
                return _Lease(leader=node_id, ttl=ttl)
            if leader == node_id:  # this node has the lease but no longer wants it, so give it up
                return _Lease(leader=None, ttl=ttl)
            return None

        lease, was_written = self._change(LEASE, _Lease, update)

        # Record and lease are written one after the other, and the node may have been withdrawn in between. Such a
        # node must not lead. It gives the lease back, and learns that the store no longer knows it.
        has_lease = was_written and lead
        if has_lease and not self._is_alive(node_id):
            answer = self._give_up_lease(node_id, ttl)
            return dataclasses.replace(answer, known=False)

        lease_remaining = self._measure_lease(lease)
        register = self._read(REGISTER, _Register)
        leads = known and _leader(lease) == node_id
        return KeepAliveAnswer(known=known, leads=leads, lease_remaining=lease_remaining, token=_token(register))

    def _measure_lease(self, lease: _Lease | None) -> float:
        """Return the seconds until a lease ends, counted from when this client first saw its latest write."""
        if lease != self._lease_seen.lease:
            self._lease_seen = _LeaseSeen(lease=lease, changed_at=time.monotonic())

        if lease is None or lease.leader is None:
            return 0.0
        return max(0.0, self._lease_seen.changed_at + lease.ttl - time.monotonic())

    def _is_alive(self, node_id: str) -> bool:
        node = self._read(_node_key(node_id), _Node)
        return node is not None and node.record is not None

    # --- pages and history

    def publish(self, group: str, pages: Sequence[bytes], keep: float) -> None:
        """Store the pages of a group. If it exists, only keep it longer."""
        for index, page in enumerate(pages):
            new = _Page(content=bytes(page), ttl=keep)

            def write_or_keep_longer(current: _Page | None, new: _Page = new) -> _Page:
                if current is None:
                    return new
                return replace(current, ttl=max(current.ttl, keep))

            self._change(_page_key(group, index), _Page, write_or_keep_longer)

    def page(self, group: str, index: int) -> bytes | None:
        """Return one page, or None."""
        page = self._read(_page_key(group, index), _Page)
        return None if page is None else page.content

    def remember(self, entry: bytes, keep: float) -> None:
        """Add an entry to the run's history."""
        self.replace_entry(b"", entry, keep)  # the history has no empty entry, so this deletes nothing

    def replace_entry(self, old: bytes, new: bytes, keep: float) -> None:
        """Add ``new`` to the history, and delete ``old``. Keep the history for at least ``keep`` seconds."""

        def update(current: _History | None) -> _History:
            if current is None:
                entries = []
                ttl = keep
            else:
                entries = [entry for entry in current.entries if entry != old]
                ttl = max(keep, current.ttl)

            if new:  # an empty entry only keeps the history for longer
                entries.append(bytes(new))
            while _is_too_long(entries):
                del entries[0]  # the oldest
            return _History(entries=tuple(entries), ttl=ttl)

        self._change(HISTORY, _History, update)

    def history(self) -> tuple[bytes, ...]:
        """Return the entries, oldest first."""
        history = self._read(HISTORY, _History)
        return () if history is None else history.entries

    # --- the whole run

    def forget(self) -> None:
        """Delete the run, unless nodes are alive."""
        roster = self._decode_roster(self._read_by_prefix(NODES))
        if roster.records:
            raise live_run_error([entry.node_id for entry in roster.records], run_id=self.run_id, backend=self.name)
        self.delete_values()

    # --- reads and writes

    def _read[AnyValue: _Value](self, key: str, kind: type[AnyValue]) -> AnyValue | None:
        return self._decode(key, kind, self.read_value(key))

    def _read_by_prefix(self, prefix: str) -> Mapping[str, Stored]:
        """Return the values whose keys begin with ``prefix``, without waiting."""
        return self.watch_values(prefix, lambda _: True, 0.0)

    def _change[AnyValue: _Value](
        self, key: str, kind: type[AnyValue], edit: Callable[[AnyValue | None], AnyValue | None]
    ) -> tuple[AnyValue | None, bool]:
        """Change one value by compare-and-set. Return the value afterwards, and whether this call has written it.

        ``edit`` gets the stored value, and returns the new one, or None to write nothing. If another client writes
        first, ``edit`` is called again with the value of that client.
        """
        while True:
            content, version = self.read_value(key)
            current = self._decode(key, kind, (content, version))
            new = edit(current)
            if new is None:
                return current, False

            new_version = self._write(key, new, version)
            if new_version is not None:
                return _fill_in_first(new, new_version), True  # as a reader would decode it

    def _keep_if_due(self, seconds: float, pages_prefix: str) -> None:
        """Renew register and pages for ``seconds``, but not at each keep-alive: a large run has hundreds of pages."""
        register = self._read(REGISTER, _Register)
        last = self._last_renewal
        is_due = (
            register is None
            or register.ttl != seconds  # the register is new, or a node has shortened its lifetime when it left
            or pages_prefix != last.pages_prefix  # a new round has other pages
            or time.monotonic() >= last.next_at
        )
        if not is_due:
            return

        def renew(current: _Register | None) -> _Register | None:
            return None if current is None else replace(current, ttl=seconds)

        next_at = time.monotonic() + seconds / 2  # half of their lifetime, as a margin before they expire
        self._change(REGISTER, _Register, renew)
        self._keep_pages(seconds, pages_prefix)
        # Record the renewal only now, so that the next keep-alive repeats it if a write above has raised.
        self._last_renewal = _Renewal(pages_prefix=pages_prefix, next_at=next_at)

    def _keep_after_end(self, seconds: float) -> None:
        """Let the register and all pages expire after ``seconds``.

        All nodes call this at once when their job ends. Only the node that changes the register's lifetime goes on to
        write the pages, of which a large run has hundreds.
        """
        while True:
            content, version = self.read_value(REGISTER)
            register = self._decode(REGISTER, _Register, (content, version))
            if register is None:
                break  # nothing shows whether another node writes the pages, so this one does

            # Write even if the lifetime is the same, so that it counts from now.
            new_version = self._write(REGISTER, replace(register, ttl=seconds), version)
            if register.ttl == seconds:
                return  # another node has changed the lifetime first, and that node writes the pages
            if new_version is not None:
                break  # this node has changed the lifetime, so it writes the pages
            # Another client has written the register since the read, so try again.
        self._keep_pages(seconds, _ALL_PAGES)

    def _keep_pages(self, seconds: float, prefix: str) -> None:
        for key, (content, version) in self._read_by_prefix(prefix).items():
            page = self._decode(key, _Page, (content, version))
            if page is not None:
                # The content of a page never changes, so it does no harm if another client writes first.
                self._write(key, replace(page, ttl=seconds), version)

    def _write(self, key: str, value: _Value, version: int) -> int | None:
        # Only nodes need `first`. Other values store 0, so that a renewal has the same bytes as the write before it.
        # A store then need not write those bytes again.
        if not isinstance(value, _Node):
            value = replace(value, first=0)
        return self.write_value(key, msgspec.msgpack.encode(value), value.ttl, version)

    def _decode[AnyValue: _Value](self, key: str, kind: type[AnyValue], stored: Stored) -> AnyValue | None:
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
        return _fill_in_first(value, version)


def _is_too_long(history: list[bytes]) -> bool:
    """Return whether a history has too many entries, or too many bytes."""
    return len(history) > HISTORY_LENGTH or sum(map(len, history)) > HISTORY_BYTES


def _fill_in_first[AnyValue: _Value](value: AnyValue, version: int) -> AnyValue:
    """Set ``first`` if it is 0: a write cannot contain its own version."""
    return value if value.first else replace(value, first=version)


def _leader(lease: _Lease | None) -> str | None:
    return None if lease is None else lease.leader


def _token(register: _Register | None) -> Token | None:
    return None if register is None else register.token


def _content(register: _Register | None) -> tuple[bytes, Token] | None:
    return None if register is None else (register.state, register.token)


def _node_key(node_id: str) -> str:
    return f"{NODES}{_escape(node_id)}"


def _page_key(group: str, index: int) -> str:
    return f"{_pages_prefix(group)}{index}"


def _pages_prefix(group: str) -> str:
    return f"{_ALL_PAGES}{_escape(group)}."


def _escape(text: str) -> str:
    """Turn any text, also an empty one, into a word of letters and digits, which a key may contain."""
    return f"x{text.encode().hex()}"
