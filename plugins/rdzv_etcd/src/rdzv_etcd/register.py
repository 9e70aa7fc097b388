"""Reads, writes and watches the register of a run.

The register is two keys: its bytes, and a random word that changes with each write. A write compares the revision of
the first and the word of the second, because revisions repeat after a restore from a backup.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from time import monotonic
from typing import Any

from rdzv_core.backend import Token
from rdzv_core.kit.forks import PerProcess

from .gateway import (
    Change,
    Compare,
    EtcdClosed,
    EtcdError,
    Gateway,
    KeyValue,
    Put,
    Range,
    RangeReply,
    Refusal,
    Txn,
    TxnReply,
)
from .keys import RunKeys
from .listening import Listening, Watcher

_TOKEN = re.compile(r"([0-9]{1,18})\.([A-Za-z0-9_-]{1,32})")
_MOST_NEWS = 1000  # batches of changes that are taken at once; the next call takes the others
_NOTHING: Any = object()


class UnreadableRegister(Exception):
    """rdzv-etcd did not write the register."""


class Register:
    """The register of one run."""

    def __init__(self, gateway: Gateway, keys: RunKeys, watcher: Watcher) -> None:
        self._gateway = gateway
        self._keys = keys
        self._lease = 0
        self._held: dict[bytes, KeyValue] = {}
        self._held_at = 0
        self._reported_lost: Any = _NOTHING
        self._is_vacant = False  # a leader has gone, and no wait has reported that yet
        self._news = PerProcess(lambda: Listening(gateway, "the register", keys.watched, self._refresh, watcher))

    def note_lease(self, signs: RangeReply) -> None:
        """Remember the register's lease from the keys that a keep-alive has read. The next write uses it."""
        if (fence := signs.find(self._keys.fence)) is not None:
            self._lease = fence.lease

    def read(self) -> tuple[bytes, Token] | None:
        """Read the register."""
        found, _ = self._gateway.range("read the register", Range(*self._keys.watched))
        return self._register_in({kv.key: kv for kv in found.kvs})

    def write(self, state: bytes, token: Token | None, seconds: int) -> tuple[bytes, Token, bool] | None:
        """Write the register if its token is ``token``. A new register stays for ``seconds``.

        Raises:
            EtcdError: With ``maybe_applied`` if the answer was lost and the outcome is unknown.
        """
        expected = self._expected(token)
        word = secrets.token_urlsafe(9)
        reply = self._write(bytes(state), expected, word, seconds)
        if reply.succeeded:
            return bytes(state), f"{reply.revision}.{word}", True
        found = {kv.key: kv for kv in reply.range(0).kvs}
        held = self._register_in(found)
        if reply.unsure and self._keys.fence in found and found[self._keys.fence].value.decode() == word:
            assert held is not None
            return *held, True
        if reply.unsure:
            raise EtcdError(
                f"etcd at {self._gateway.cluster} did not answer a write to the register of run {self._keys.run_id!r}, "
                "and now the register holds another write. Ours may have been applied before that: read again before "
                "you retry.",
                maybe_applied=True,
            )
        return None if held is None else (*held, False)

    def _expected(self, token: Token | None) -> list[Compare]:
        register, fence = self._keys.register, self._keys.fence
        if token is None:
            return [Compare(register, "CREATE", "EQUAL", 0)]
        parts = _TOKEN.fullmatch(token) if isinstance(token, str) else None
        if parts is None:
            return [Compare(register, "CREATE", "LESS", 0)]  # never true: an invalid token loses
        return [
            Compare(register, "MOD", "EQUAL", int(parts[1])),
            Compare(fence, "VALUE", "EQUAL", parts[2].encode()),
        ]

    def _write(self, state: bytes, expected: Sequence[Compare], word: str, seconds: int) -> TxnReply:
        while True:
            lease = self._lease
            granted = not lease
            if granted:
                lease = self._gateway.grant("write the register", seconds)
            try:
                reply = self._gateway.txn(
                    "write the register",
                    Txn(
                        expected,
                        then=[Put(self._keys.register, state, lease), Put(self._keys.fence, word.encode(), lease)],
                        otherwise=[Range(*self._keys.watched)],
                    ),
                )
            except Refusal as refusal:
                if granted or not refusal.lease_not_found:
                    raise
                self._lease = 0
                continue
            if reply.succeeded:
                self._lease = lease
            return reply

    def _register_in(self, found: Mapping[bytes, KeyValue]) -> tuple[bytes, Token] | None:
        """Find the register among the keys, and remember its lease."""
        register, fence = found.get(self._keys.register), found.get(self._keys.fence)
        if register is None:
            return None
        word = "" if fence is None else fence.value.decode("ascii", "replace")
        token = f"{register.mod_revision}.{word}"
        if fence is None or not _TOKEN.fullmatch(token):
            raise UnreadableRegister
        self._lease = fence.lease
        return register.value, token

    def wait(self, token: Token | None, timeout: float) -> tuple[bytes, Token] | None:
        """Block until the register's token differs. Sends no request while it waits.

        The watch stays open for later calls.
        """
        end = monotonic() + timeout
        with suppress(EtcdClosed):
            fresh = self._news.get().begin()
            while True:
                if not fresh:
                    self._is_vacant |= self._apply_pending()
                held = self._register_in(self._held)
                present = None if held is None else held[1]
                if present != token and (held is not None or self._reported_lost != token):
                    if fresh or _counts_higher(present, token):
                        # Report a lost register once; the next call waits for the next write.
                        self._reported_lost = token if held is None else _NOTHING
                        return held
                    self._refresh()  # the caller's token may be newer than the last event
                    fresh = True
                    continue
                if self._is_vacant:
                    self._is_vacant = False
                    return None
                changes = self._news.get().next(end - monotonic())
                if changes:
                    self._is_vacant |= self._apply(changes)
                elif changes is not None or monotonic() >= end:
                    return None
                had_leader = self._keys.leader in self._held
                fresh = self._news.get().begin()
                self._is_vacant |= had_leader and self._keys.leader not in self._held
        return None

    def _refresh(self) -> int:
        found, revision = self._gateway.range("read the register", Range(*self._keys.watched))
        self._held = {kv.key: kv for kv in found.kvs}
        self._held_at = revision
        return revision

    def _apply_pending(self) -> bool:
        vacant = False
        for _ in range(_MOST_NEWS):
            changes = self._news.get().next(0)
            if not changes:
                break
            vacant |= self._apply(changes)
        if changes is None:
            self._news.get().begin()
        return vacant

    def _apply(self, changes: Sequence[Change]) -> bool:
        """Apply changes of the watch. Return whether the run has lost its leader."""
        vacant = False
        for change in changes:
            if change.kv.mod_revision <= self._held_at:
                continue  # older than the last read
            if change.deleted:
                self._held.pop(change.kv.key, None)
            else:
                self._held[change.kv.key] = change.kv
            if change.kv.key == self._keys.leader:
                vacant = change.deleted
        return vacant


def _counts_higher(present: Token | None, token: Token | None) -> bool:
    """Whether the revision in ``present`` is above that in ``token``."""
    numbers = [_TOKEN.fullmatch(t) if isinstance(t, str) else None for t in (present, token)]
    one, other = (0 if found is None else int(found[1]) for found in numbers)
    return one > other
