"""Reads, writes and watches the register of a run, the one value that all nodes share.

In etcd it is two keys: its bytes, and the *fence*, which holds a new random word after each write.

A token is ``<revision>.<word of the fence>``. A write compares both, because revisions repeat after a restore from a
backup.

The register is *lost* if a caller has a token, but the keys have gone: they have expired, or were deleted.

A wait watches the register, the fence, and the key that names the leader. So waiting nodes also learn at once when the
leader has gone.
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
from .listening import Listener, Watcher

_TOKEN = re.compile(r"(?P<revision>[0-9]{1,18})\.(?P<word>[A-Za-z0-9_-]{1,32})")
_WORD_BYTES = 9  # random; enough that two writes never get the same word
_MOST_BATCHES = 1000  # batches of changes that are taken at once; the next call takes the others
_NOT_REPORTED: Any = object()  # differs from each token, also from None


class UnreadableRegister(Exception):
    """rdzv-etcd did not write the register."""


class Register:
    """The register of one run."""

    def __init__(self, gateway: Gateway, keys: RunKeys, watcher: Watcher) -> None:
        self._gateway = gateway
        self._keys = keys
        self._lease = 0  # the id of the register's lease, as last seen; 0 if it is unknown

        # Only wait() uses the attributes below.
        self._cache: dict[bytes, KeyValue] = {}  # the watched keys
        self._cache_revision = 0  # the store's revision when the cache was last read
        # The caller's token when a wait reported the register as lost; _NOT_REPORTED if the last report was no loss.
        self._token_reported_lost: Any = _NOT_REPORTED
        self._has_lost_leader = False  # a leader has gone, and no wait has reported that yet
        self._listener = PerProcess(lambda: Listener(gateway, "the register", keys.watched, self._refresh, watcher))

    def note_lease(self, status: RangeReply) -> None:
        """Remember the register's lease from the keys that a keep-alive has read. The next write uses it."""
        if (fence := status.find(self._keys.fence)) is not None:
            self._lease = fence.lease

    def read(self) -> tuple[bytes, Token] | None:
        """Read the register."""
        found, _ = self._gateway.range("read the register", Range(*self._keys.watched))
        return self._register_in({kv.key: kv for kv in found.kvs})

    def write(self, state: bytes, token: Token | None, seconds: int) -> tuple[bytes, Token, bool] | None:
        """Write the register if its token is ``token``. A new register stays for ``seconds``.

        Return the register's bytes and token after the call, and whether that is our write; None if it is empty.

        Raises:
            EtcdError: With ``maybe_applied`` if the answer was lost and the outcome is unknown.
        """
        conditions = self._conditions_for(token)
        word = secrets.token_urlsafe(_WORD_BYTES)
        reply = self._send_write(bytes(state), conditions, word, seconds)
        if reply.succeeded:
            return bytes(state), f"{reply.revision}.{word}", True

        watched_keys = reply.range(0).kvs  # a write that fails reads them instead
        found = {kv.key: kv for kv in watched_keys}
        current = self._register_in(found)
        if not reply.maybe_applied:  # no earlier try can have been applied, so the token was simply wrong
            return None if current is None else (*current, False)

        # An answer was lost, and the request was sent again. If the fence holds our word, the first try was applied.
        fence = found.get(self._keys.fence)
        if fence is not None and fence.value.decode() == word:
            assert current is not None
            return *current, True
        raise EtcdError(
            f"etcd at {self._gateway.cluster} did not answer a write to the register of run {self._keys.run_id!r}, "
            "and now the register holds another write. Ours may have been applied before that: read again before "
            "you retry.",
            maybe_applied=True,
        )

    def _conditions_for(self, token: Token | None) -> list[Compare]:
        """Return the comparisons that hold if the register has this token.

        "CREATE" and "MOD" are the revisions that created a key and last wrote it. Both are 0 for a missing key.
        """
        if token is None:
            return [Compare(self._keys.register, "CREATE", "EQUAL", 0)]  # the key does not exist

        parts = _match_token(token)
        if parts is None:
            # An invalid token must fail like an outdated one, so return a comparison that is never true.
            return [Compare(self._keys.register, "CREATE", "LESS", 0)]
        return [
            Compare(self._keys.register, "MOD", "EQUAL", int(parts["revision"])),
            Compare(self._keys.fence, "VALUE", "EQUAL", parts["word"].encode()),
        ]

    def _send_write(self, state: bytes, conditions: Sequence[Compare], word: str, seconds: int) -> TxnReply:
        """Write ``state`` to the register and the random ``word`` to the fence, if the conditions hold.

        Otherwise the reply has the present register, fence and leader's key.
        """
        what = "write the register"
        while True:
            lease = self._lease
            is_lease_new = not lease  # 0: we know no lease of the register, so we must get one
            if is_lease_new:
                lease = self._gateway.grant(what, seconds)

            puts = [Put(self._keys.register, state, lease), Put(self._keys.fence, word.encode(), lease)]
            read_watched = Range(*self._keys.watched)
            try:
                reply = self._gateway.txn(what, Txn(conditions, then=puts, otherwise=[read_watched]))
            except Refusal as refusal:
                has_old_lease_expired = refusal.lease_not_found and not is_lease_new
                if not has_old_lease_expired:
                    raise
                self._lease = 0  # the next turn gets a new lease
                continue

            if reply.succeeded:
                self._lease = lease
            return reply

    def _register_in(self, found: Mapping[bytes, KeyValue]) -> tuple[bytes, Token] | None:
        """Return the register's bytes and token from these keys, or None if it is empty. Remember its lease."""
        register = found.get(self._keys.register)
        if register is None:
            return None

        fence = found.get(self._keys.fence)
        if fence is None:  # we always write both keys, so another program has written this register
            raise UnreadableRegister
        word = fence.value.decode("ascii", "replace")
        token = f"{register.mod_revision}.{word}"
        if not _TOKEN.fullmatch(token):  # the fence does not hold a word of ours
            raise UnreadableRegister

        self._lease = fence.lease
        return register.value, token

    def wait(self, token: Token | None, timeout: float) -> tuple[bytes, Token] | None:
        """Block until the register's token differs, and return the register. Sends no request while it waits.

        Return None after ``timeout`` seconds, and sooner if the register is lost, the leader has gone, or the client is
        closed. The watch stays open for later calls.
        """
        deadline = monotonic() + timeout
        with suppress(EtcdClosed):
            return self._wait_until(token, deadline)
        return None

    def _wait_until(self, token: Token | None, deadline: float) -> tuple[bytes, Token] | None:
        """Do the work of :meth:`wait`: keep the cache up to date, until it shows something to report."""
        listener = self._listener.get()
        has_just_read = listener.ensure_watch()  # if this opens a new watch, it first reads the keys into the cache
        while True:
            if not has_just_read:
                self._has_lost_leader |= self._apply_pending()

            current = self._register_in(self._cache)
            current_token = None if current is None else current[1]  # `current` is (bytes, token)
            if self._must_report(current_token, token):
                is_cache_newer = _revision_of(current_token) > _revision_of(token)
                if has_just_read or is_cache_newer:
                    self._token_reported_lost = token if current is None else _NOT_REPORTED
                    return current

                # The cache may differ only because the watch has not yet delivered the write that the caller knows.
                # Only a read can tell.
                self._refresh()
                has_just_read = True
                continue

            if self._has_lost_leader:  # the caller then sends a keep-alive, which may make it the leader
                self._has_lost_leader = False
                return None

            changes = listener.next(deadline - monotonic())
            if changes is None:  # the watch has ended; if there is time left, another is opened below
                if monotonic() >= deadline:
                    return None
            elif changes:
                self._has_lost_leader |= self._apply(changes)
            else:  # the watch has waited until the deadline, and nothing has changed
                return None

            # If the leader has gone between two watches, no event says so. The read before the new watch shows it.
            had_leader = self._keys.leader in self._cache
            has_just_read = listener.ensure_watch()
            if had_leader and self._keys.leader not in self._cache:
                self._has_lost_leader = True

    def _must_report(self, current_token: Token | None, callers_token: Token | None) -> bool:
        """Whether the register is not what the caller knows.

        A lost register is reported only once. The next call with the same token waits until the register is written.
        """
        if current_token == callers_token:
            return False
        is_lost = current_token is None
        if is_lost:
            return bool(self._token_reported_lost != callers_token)
        return True

    def _refresh(self) -> int:
        """Read the watched keys into the cache. Return the store's revision."""
        found, revision = self._gateway.range("read the register", Range(*self._keys.watched))
        self._cache = {kv.key: kv for kv in found.kvs}
        self._cache_revision = revision
        return revision

    def _apply_pending(self) -> bool:
        """Apply the changes that have arrived, without waiting. Return whether the run has lost its leader."""
        listener = self._listener.get()
        has_lost_leader = False
        for _ in range(_MOST_BATCHES):
            changes = listener.next(timeout=0)
            if changes is None:  # the watch has ended; opening another reads the keys into the cache
                listener.ensure_watch()
                break
            if not changes:  # nothing more has arrived
                break
            has_lost_leader |= self._apply(changes)
        return has_lost_leader

    def _apply(self, changes: Sequence[Change]) -> bool:
        """Apply changes of the watch. Return whether the run has lost its leader."""
        has_lost_leader = False
        for change in changes:
            if change.kv.mod_revision <= self._cache_revision:
                continue  # the last read has already shown this change
            if change.deleted:
                self._cache.pop(change.kv.key, None)
            else:
                self._cache[change.kv.key] = change.kv
            if change.kv.key == self._keys.leader:
                has_lost_leader = change.deleted  # the last change counts: a new leader may have followed already
        return has_lost_leader


def _match_token(token: Token | None) -> re.Match[str] | None:
    """Split a token into revision and word. None if it is not one of ours: a caller may pass any object."""
    return _TOKEN.fullmatch(token) if isinstance(token, str) else None


def _revision_of(token: Token | None) -> int:
    """Return the revision in a token; 0 if it is invalid, or None."""
    parts = _match_token(token)
    return 0 if parts is None else int(parts["revision"])
