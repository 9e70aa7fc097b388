"""Implements :mod:`rdzv_core.backend` with etcd's v2 API.

The v2 API has no transactions: a call writes one key, if that key has the expected state. So a node's record and its
tombstone share one key, and the register contains the random word of its last write. If another client writes between a
read and a write, the call starts again. TTLs are whole seconds, rounded up.

Use v3 if you can. With v2 a round takes more requests, and withdraw and forget are not atomic. Empty directories of a
run remain until :meth:`EtcdRendezvousBackend.forget`, because etcd 3.5 cannot renew the TTL of a directory.
"""

from __future__ import annotations

import hashlib
import math
import re
import secrets
from base64 import b64decode, b64encode
from collections.abc import Hashable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from time import monotonic
from typing import Any

from rdzv_core.backend import (
    CoordinationBackend,
    KeepAliveAnswer,
    Roster,
    RosterEntry,
    Token,
    Unpicklable,
    live_run_error,
)
from rdzv_core.errors import RendezvousConnectionError, RendezvousStateError
from rdzv_core.kit.forks import PerProcess

from ..options import V2_OPTIONS
from .access import Access, Refused
from .names import RunNames, name_in
from .news import News

DEFAULT_TTL = 7200
"""Seconds that a register stays until a leader decides; torch's default."""

_MARGIN = 1.25  # TTLs are this much longer than needed, so that not every keep-alive renews them
_WORD = re.compile(r"[A-Za-z0-9_-]{1,32}")
_NODE = re.compile(r"(?P<sign>[+-]) (?P<seq>[0-9]{1,20}) ?(?P<record>.*)")
_TRIES = 10
_UNKNOWN: Any = object()


@dataclass(frozen=True, slots=True, kw_only=True)
class _Node:
    """What the key of a node holds."""

    seq: int
    record: bytes | None
    """None for a tombstone."""
    index: int
    """etcd's index of its last write."""
    arrival: int


class EtcdRendezvousBackend(CoordinationBackend, Unpicklable):
    """One run on one cluster.

    Args:
        client: A python-etcd client, or a list with one per member, which :meth:`close` closes.
        run_id: The run.
        key_prefix: The directory of all runs; None for the root.
        ttl: Seconds that the register stays until a leader decides; two hours if None or not positive.

    Raises:
        ValueError: The run id is empty.
    """

    name = "etcd-v2"
    options = V2_OPTIONS

    def __init__(self, client: Any, run_id: str, key_prefix: str | None = None, ttl: int | None = None) -> None:
        self._run_id = run_id
        self._names = RunNames(run_id=run_id, prefix=key_prefix or "")
        self._access = Access(client)
        self._keep = ttl if ttl and ttl > 0 else DEFAULT_TTL
        self._known: dict[str, _Node] = {}
        self._kept_at = 0.0
        self._kept_group = ""
        self._reported_lost: Any = _UNKNOWN
        self._news = PerProcess(lambda: News(self._access, self._names.run))
        self._roster_news = PerProcess(lambda: News(self._access, self._names.nodes))

    def __repr__(self) -> str:
        return f"<EtcdRendezvousBackend run {self._run_id!r} at {self._access.where}>"

    # -- level 1: the register

    def get_state(self) -> tuple[bytes, Token] | None:
        """Read the register. One request."""
        found = self._access.read("read the register", self._names.register)
        return None if found is None else self._register_in(found)

    def _register_in(self, found: Any) -> tuple[bytes, Token]:
        word, blank, state = (found.value or "").partition(" ")
        if not blank or not _WORD.fullmatch(word):
            raise self._foreign(found)
        return self._decoded(found, state), word

    def set_state(self, state: bytes, token: Token | None = None) -> tuple[bytes, Token, bool] | None:
        """Write the register if its token is ``token``. Two requests; one if it must be empty."""
        what = "write the register"
        word = secrets.token_urlsafe(9)
        value = f"{word} {b64encode(bytes(state)).decode()}"
        condition: dict[str, Any] = {"prevExist": False}
        if token is not None:
            found = self._access.read(what, self._names.register)
            if found is None:
                return None
            held = self._register_in(found)
            if held[1] != token:
                return *held, False
            condition = {"prevIndex": found.modifiedIndex, "prevValue": found.value}
        try:
            self._access.write(what, self._names.register, value, self._keep, **condition)
        except Refused as refused:
            present = self.get_state()
            if present is not None and present[1] == word:
                return *present, True  # the answer to our first try was lost
            if refused.unsure:
                raise RendezvousConnectionError(
                    f"etcd did not answer a write to the register of run {self._run_id!r}, and now the register holds "
                    "another write or none. Ours may have been applied before that: read again before you retry.",
                    maybe_applied=True,
                    run_id=self._run_id,
                    backend=self.name,
                ) from refused
            return None if present is None else (*present, False)
        return bytes(state), word, True

    def wait_state(self, token: Token | None, timeout: float) -> tuple[bytes, Token] | None:
        """Block until the register's token differs. One request per change, and one every 30 s."""
        end = monotonic() + timeout
        while not self._news.get().is_closed:
            mark = self._news.get().mark()
            held = self.get_state()
            present = None if held is None else held[1]
            if present != token and (held is not None or self._reported_lost != token):
                # Report a lost register once; the next call waits for the next write.
                self._reported_lost = token if held is None else _UNKNOWN
                return held
            if self._news.get().take_lost_leader() or not self._news.get().wait(mark, end - monotonic()):
                return None
        return None

    def expires_in(self) -> float | None:
        """The seconds until the register expires. One request."""
        found = self._access.read("read when the register expires", self._names.register)
        if found is None:
            return None
        return math.inf if found.ttl is None else float(found.ttl)

    # -- level 2: keep-alives

    def announce(self, node_id: str, seq: int, record: bytes, ttl: float, *, lead: bool = True) -> KeepAliveAnswer:
        """Store the node's record. Three requests; one more for a new node or a new leader."""
        what = "announce a node"
        self._access.patience.ttl = ttl
        key = self._names.node(node_id)
        value = f"+ {seq} {b64encode(bytes(record)).decode()}"
        for _ in range(_TRIES):
            stored = self._node(what, key)
            if stored is not None and (stored.seq > seq or (stored.record is None and stored.seq == seq)):
                return self._look(node_id, False, ttl, lead=False)
            with suppress(Refused):
                if stored is not None and stored.record is None:  # a node that returns gets a new arrival number
                    self._access.delete(what, key, prevIndex=stored.index)
                    stored = None
                written = self._access.write(what, key, value, _whole(ttl), **_unchanged(stored))
                self._known[node_id] = self._parsed(written)
                return self._look(node_id, True, ttl, lead=lead)
        raise self._lost_races(what, key)

    def _lost_races(self, what: str, key: str) -> RendezvousConnectionError:
        return RendezvousConnectionError(
            f"Could not {what} at etcd {self._access.where}: the key '{key}' changed before each of {_TRIES} writes. "
            "Check whether another program writes to it.",
            run_id=self._run_id,
            backend=self.name,
        )

    def keep_alive(
        self, node_id: str, seq: int, ttl: float, *, lead: bool = True, keep: float = 0.0, group: str = ""
    ) -> KeepAliveAnswer:
        """Renew the node's record, and its lead. Two requests, three for the leader."""
        known = self._renew(node_id, seq, ttl)
        answer = self._look(node_id, known, ttl, lead=lead)
        if answer.leads and keep > 0:
            self._keep_run(keep, group)
        return answer

    def _renew(self, node_id: str, seq: int, ttl: float) -> bool:
        what = "send a keep-alive"
        key = self._names.node(node_id)
        known = self._known.get(node_id)
        for turn in range(3):
            if turn or known is None or known.seq != seq:
                known = self._node(what, key)
            if known is None or known.record is None or known.seq != seq:
                self._known.pop(node_id, None)
                return False
            try:
                written = self._access.write(what, key, None, _whole(ttl), refresh=True, prevIndex=known.index)
            except Refused:
                continue
            self._known[node_id] = self._parsed(written)
            return True
        return False

    def _look(self, node_id: str, known: bool, ttl: float, *, lead: bool) -> KeepAliveAnswer:
        """Read the leader and the register's token. Take, keep or give up the lead."""
        what = "see who leads"
        leader, register = self._leader_and_register(what)
        if known and lead and leader is None:
            try:
                leader = self._access.write(what, self._names.leader, node_id, _whole(ttl), prevExist=False)
            except Refused:
                leader, register = self._leader_and_register(what)
        elif known and leader is not None and leader.value == node_id:
            leader = self._hold(what, node_id, ttl, wanted=lead)
        return KeepAliveAnswer(
            known=known,
            leads=known and leader is not None and leader.value == node_id,
            lease_remaining=0.0 if leader is None else float(leader.ttl or 0.01),
            token=None if register is None else self._register_in(register)[1],
        )

    def _hold(self, what: str, node_id: str, ttl: float, *, wanted: bool) -> Any:
        """Keep the lead, or give it up. Return the leader's key."""
        try:
            if wanted:
                return self._access.write(what, self._names.leader, None, _whole(ttl), refresh=True, prevValue=node_id)
            self._access.delete(what, self._names.leader, prevValue=node_id)
        except Refused:
            return self._access.read(what, self._names.leader)
        return None

    def _leader_and_register(self, what: str) -> tuple[Any, Any]:
        children = {child.key: child for child in self._access.read_all(what, self._names.run)}
        return children.get(self._names.leader), children.get(self._names.register)

    def withdraw(self, node_id: str, seq: int, ttl: float, *, keep: float | None = None) -> None:
        """Replace the node's record by a tombstone, and give up its lead. Three requests or four."""
        what = "withdraw a node"
        self._known.pop(node_id, None)
        key = self._names.node(node_id)
        for _ in range(_TRIES):
            stored = self._node(what, key)
            if stored is not None and stored.seq > seq:
                return
            with suppress(Refused):
                self._access.write(what, key, f"- {seq}", _whole(ttl), **_unchanged(stored))
                break
        else:
            raise self._lost_races(what, key)
        leader, _ = self._leader_and_register(what)
        if leader is not None and leader.value == node_id:
            self._hold(what, node_id, ttl, wanted=False)
        if keep is not None:
            self._renew_run(_whole(keep), None)

    # -- how long things stay

    def _keep_run(self, keep: float, group: str) -> None:
        spare = (_MARGIN - 1) * keep
        if group == self._kept_group and monotonic() - self._kept_at < spare:
            return
        self._keep = math.ceil(keep * _MARGIN)
        self._renew_run(self._keep, group)
        self._kept_at, self._kept_group = monotonic(), group

    def _renew_run(self, seconds: int, group: str | None) -> None:
        """Let the register and the pages of ``group`` (None: of all groups) expire in ``seconds``."""
        what = "set how long a run is kept"
        directory = self._names.pages if group is None else self._names.group(group)
        pages = [page.key for page in self._access.read_all(what, directory)]
        for key in (self._names.register, *pages):
            with suppress(Refused):  # it does not exist
                self._access.write(what, key, None, seconds, refresh=True, prevExist=True)

    # -- level 2: the roster

    def roster(self, seen: Hashable | None = None, timeout: float = 0.0) -> Roster | None:
        """Read the live records, all of them. While it blocks: one request per change, and one every 30 s."""
        end = monotonic() + timeout
        waits = seen is not None and timeout > 0
        while not self._roster_news.get().is_closed:
            mark = self._roster_news.get().mark() if waits else 0
            roster = self._read_roster()
            if roster.version != seen:
                return roster
            if not waits or not self._roster_news.get().wait(mark, end - monotonic()):
                return None
        return None

    def _read_roster(self) -> Roster:
        leaves = self._access.read_all("read the roster", self._names.nodes)
        nodes = {name_in(leaf.key): self._parsed(leaf) for leaf in leaves}
        content = sorted((node.arrival, node_id, node.seq, node.record) for node_id, node in nodes.items())
        entries = [
            RosterEntry(node_id=node_id, arrival=node.arrival, record=node.record)
            for node_id, node in nodes.items()
            if node.record is not None
        ]
        return Roster(
            version=hashlib.blake2b(repr(content).encode(), digest_size=16).hexdigest(),
            records=tuple(sorted(entries, key=lambda entry: entry.arrival)),
            withdrawn=frozenset(node_id for node_id, node in nodes.items() if node.record is None),
        )

    def _node(self, what: str, key: str) -> _Node | None:
        found = self._access.read(what, key)
        return None if found is None else self._parsed(found)

    def _parsed(self, found: Any) -> _Node:
        parts = _NODE.fullmatch(found.value or "")
        if parts is None:
            raise self._foreign(found)
        record = self._decoded(found, parts["record"]) if parts["sign"] == "+" else None
        return _Node(seq=int(parts["seq"]), record=record, index=found.modifiedIndex, arrival=found.createdIndex)

    def _decoded(self, found: Any, text: str) -> bytes:
        try:
            return b64decode(text, validate=True)
        except ValueError:
            raise self._foreign(found) from None

    def _foreign(self, found: Any) -> RendezvousStateError:
        return RendezvousStateError(
            f"The key '{found.key}' of run {self._run_id!r} at etcd {self._access.where} was not written by "
            "rdzv-etcd. Delete it, or choose another run id or key_prefix.",
            run_id=self._run_id,
            backend=self.name,
        )

    # -- level 2: pages, and the end

    def publish(self, group: str, pages: Sequence[bytes], keep: float) -> None:
        """Store the pages of ``group``. One request per page."""
        self._keep = math.ceil(keep * _MARGIN)
        for index, page in enumerate(pages):
            key, value = self._names.page(group, index), b64encode(bytes(page)).decode()
            with suppress(Refused):  # it exists, and pages never change
                self._access.write("publish pages", key, value, self._keep, prevExist=False)

    def page(self, group: str, index: int) -> bytes | None:
        """Read one page. One request."""
        found = self._access.read("read a page", self._names.page(group, index))
        return None if found is None else self._decoded(found, found.value or "")

    def forget(self) -> None:
        """Delete all keys of the run, unless nodes are alive. Two requests, so not atomic."""
        alive = sorted(entry.node_id for entry in self._read_roster().records)
        if alive:
            raise live_run_error(alive, run_id=self._run_id, backend=self.name)
        with suppress(Refused):  # nothing exists
            self._access.delete("forget the run", self._names.all, recursive=True, dir=True)
        self._known.clear()

    def close(self) -> None:
        """Wake blocked waits, which then return None, and close our own connections."""
        self._news.get().close()
        self._roster_news.get().close()
        self._access.close()


def _whole(seconds: float) -> int:
    """Round up to whole seconds."""
    return max(1, math.ceil(seconds))


def _unchanged(stored: _Node | None) -> dict[str, Any]:
    """The condition that the key of a node is still as it was read."""
    return {"prevExist": False} if stored is None else {"prevIndex": stored.index}
