"""The members of level 2: each reads or edits the one value in the register."""

from __future__ import annotations

import hashlib
import random
import threading
import time
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any

from rdzv_core.backend import (
    CoordinationBackend,
    KeepAliveAnswer,
    RendezvousBackend,
    Roster,
    RosterEntry,
    Token,
    Unpicklable,
    live_run_error,
)
from rdzv_core.errors import RendezvousConnectionError, RendezvousStateError
from rdzv_core.kit.register_coordination.backoff import POLL_INTERVAL, Backoff, Pace
from rdzv_core.kit.register_coordination.value import EMPTY, LARGEST, Value, decode, encode
from rdzv_core.kit.register_coordination.watch import Watch

Edit = Callable[[Value, str], Value | None]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Sight:
    """What a read returned, without expired parts, and the token for the next write."""

    value: Value
    token: Token | None


class RegisterCoordination(Unpicklable, CoordinationBackend):
    """Adds level 2 to a level-1 backend.

    Args:
        register: The level-1 backend. Must be thread-safe. Closed with this one, if it has a ``close``.
        run_id: The run, for errors.
        monotonic: The clock, in seconds.
        wait: Sleeps for that many seconds, or until :meth:`close` is called.
        chance: The source of random pauses and stamps.
        deadline: Seconds until a call gives up that keeps losing races.
        largest: The largest value, in bytes.
        poll_interval: The longest pause between two reads of a wait, in seconds.
    """

    def __init__(
        self,
        register: RendezvousBackend,
        *,
        run_id: str | None = None,
        monotonic: Callable[[], float] = time.monotonic,
        wait: Callable[[float], object] | None = None,
        chance: random.Random | None = None,
        deadline: float = 3.0,
        largest: int = LARGEST,
        poll_interval: float = POLL_INTERVAL,
    ) -> None:
        self._register = register
        self._about = f"backend {register.name}" if run_id is None else f"run {run_id!r}, backend {register.name}"
        self._where: dict[str, Any] = {"run_id": run_id, "backend": register.name}
        self._monotonic = monotonic
        self._closed = threading.Event()
        self._wait = wait or self._closed.wait
        self._chance = chance or random.SystemRandom()
        self._deadline = deadline
        self._largest = largest
        self._poll_interval = poll_interval
        self._leases_given_up: int | None = None  # as far as wait_state has reported
        self._lock = threading.Lock()
        self._watch = Watch()
        self._backoff = Backoff(self._chance)

    @property
    def name(self) -> str:
        """The name of the level-1 backend."""
        return str(self._register.name)

    def get_state(self) -> tuple[bytes, Token] | None:
        """Read the register."""
        return _content(self._look().value)

    def set_state(self, state: bytes, token: Token | None = None) -> tuple[bytes, Token, bool] | None:
        """Write the register if its token is still ``token``. It expires when the old one would have."""
        stamp = self._word()
        held = _content(self._change(lambda value, stamp: value.written(bytes(state), token, stamp), stamp))
        return None if held is None else (*held, held[1] == stamp)

    def wait_state(self, token: Token | None, timeout: float) -> tuple[bytes, Token] | None:
        """Poll until the token changes, the register is lost, or a leader gives up its lease."""
        pace, end = Pace(self._chance, self._poll_interval), self._monotonic() + timeout
        value = self._look().value
        if self._leases_given_up is None:
            self._leases_given_up = value.leases_given_up
        while True:
            held = _content(value)
            if (None if held is None else held[1]) != token:
                return held
            if value.leases_given_up != self._leases_given_up or not self._pause(pace, end):
                self._leases_given_up = value.leases_given_up
                return None
            value = self._look().value

    def announce(self, node_id: str, seq: int, record: bytes, ttl: float, *, lead: bool = True) -> KeepAliveAnswer:
        """Store the node's record, and take or give up the lease."""

        def edit(value: Value, stamp: str) -> Value | None:
            announced = value.announced(node_id, seq, bytes(record), ttl, stamp)
            return None if announced is None else announced.led(node_id, ttl, stamp, wanted=lead)

        return self._answer_for(node_id, seq, self._change(edit))

    def keep_alive(
        self, node_id: str, seq: int, ttl: float, *, lead: bool = True, keep: float = 0.0, group: str = ""
    ) -> KeepAliveAnswer:
        """Renew the record; for a leader also its lease, the register and the pages."""

        def edit(value: Value, stamp: str) -> Value | None:
            kept = value.kept_alive(node_id, seq, ttl, stamp)
            if kept is None:
                return None
            kept = kept.led(node_id, ttl, stamp, wanted=lead)
            if kept.lease is not None and kept.lease.owner == node_id and keep > 0:
                return self._prolonged(kept, keep, stamp, group=group, register=True)
            return kept

        return self._answer_for(node_id, seq, self._change(edit))

    def withdraw(self, node_id: str, seq: int, ttl: float, *, keep: float | None = None) -> None:
        """Replace the record by a tombstone, and give up the lease."""

        def edit(value: Value, stamp: str) -> Value | None:
            withdrawn = value.withdrawn(node_id, seq, ttl, stamp)
            if withdrawn is None:
                return None
            withdrawn = withdrawn.led(node_id, ttl, stamp, wanted=False)
            if keep is not None:
                return withdrawn.kept(keep, stamp, register=True, groups=[g.name for g in withdrawn.groups])
            return withdrawn

        self._change(edit)

    def roster(self, seen: Hashable | None = None, timeout: float = 0.0) -> Roster | None:
        """Read the live records. Poll while their version is ``seen``."""
        pace, end = Pace(self._chance, self._poll_interval), self._monotonic() + timeout
        while True:
            roster = _roster(self._look().value)
            if seen is None or roster.version != seen:
                return roster
            if not self._pause(pace, end):
                return None

    def publish(self, group: str, pages: Sequence[bytes], keep: float) -> None:
        """Store the pages of a group. If it exists, only keep it longer."""

        def edit(value: Value, stamp: str) -> Value | None:
            if value.group(group) is None:
                return value.published(group, tuple(bytes(page) for page in pages), keep, stamp)
            return self._prolonged(value, keep, stamp, group=group, register=False)

        self._change(edit)

    def page(self, group: str, index: int) -> bytes | None:
        """Return one page, or None."""
        held = self._look().value.group(group)
        return held.pages[index] if held is not None and 0 <= index < len(held.pages) else None

    def forget(self) -> None:
        """Write an empty value, unless nodes are alive. A level-1 register cannot be deleted.

        A new client treats all records as alive until their TTL is over.
        """

        def edit(value: Value, _: str) -> Value | None:
            if value.nodes:
                raise live_run_error([node.id for node in value.nodes], **self._where)
            return value.emptied()

        self._change(edit)

    def close(self) -> None:
        """Wake blocked calls, refuse new ones, and close the level-1 backend."""
        self._closed.set()
        closing = getattr(self._register, "close", None)
        if closing is not None:
            closing()

    # --- reads and writes

    def _look(self) -> _Sight:
        if self._closed.is_set():
            raise RendezvousConnectionError(f"This client was closed ({self._about}).", **self._where)
        began = self._monotonic()
        held = self._register.get_state()
        return self._saw(held, began)

    def _saw(self, held: tuple[bytes, Token] | None, began: float) -> _Sight:
        stored, token = (None, None) if held is None else held
        value = EMPTY if stored is None else self._decode(stored)
        with self._lock:
            return _Sight(value=self._watch.see(value, began, self._monotonic()), token=token)

    def _change(self, edit: Edit, stamp: str | None = None) -> Value:
        """Read, edit and write the value, until the write succeeds or there is nothing to change.

        If the value has the stamp of this operation, it was written although the answer was lost.
        """
        stamp = stamp or self._word()
        begun = began = self._monotonic()
        unsure: RendezvousConnectionError | None = None
        lost = 0
        while True:
            sight = self._look_again(unsure)
            if stamp in sight.value.writes:
                return sight.value
            edited = edit(sight.value, stamp)
            if edited is None or edited == sight.value:
                return sight.value
            stored = self._encode(edited.stamped(stamp))
            if unsure is None:
                began = self._monotonic()
            with self._lock:
                self._watch.expect(stamp, began)
            tried = self._monotonic()
            try:
                answer = self._register.set_state(stored, sight.token)
            except RendezvousConnectionError as error:
                if unsure is not None or not error.maybe_applied:
                    error.maybe_applied = error.maybe_applied or unsure is not None
                    raise
                unsure = error
                continue
            self._backoff.took(self._monotonic() - tried)
            if answer is not None and answer[2]:
                self._backoff.won()
                return self._saw(answer[:2], tried).value
            lost += 1
            if self._monotonic() - begun > self._deadline:
                raise self._too_crowded(lost, maybe_applied=unsure is not None)
            self._wait(self._backoff.lost())

    def _look_again(self, unsure: RendezvousConnectionError | None) -> _Sight:
        try:
            return self._look()
        except RendezvousConnectionError as error:
            if unsure is not None:
                raise unsure from error
            raise

    def _pause(self, pace: Pace, end: float) -> bool:
        """Sleep before the next poll. Return False at the end of the wait, or when this backend is closed."""
        left = end - self._monotonic()
        if left <= 0 or self._closed.is_set():
            return False
        self._wait(min(pace.next(), left))
        return not self._closed.is_set()

    # --- helpers

    def _answer_for(self, node_id: str, seq: int, value: Value) -> KeepAliveAnswer:
        node, lease, held = value.node(node_id), value.lease, value.register
        known = node is not None and node.seq == seq
        with self._lock:
            left = 0.0 if lease is None else self._watch.left("lease", "", lease.ttl, self._monotonic())
        return KeepAliveAnswer(
            known=known,
            leads=known and lease is not None and lease.owner == node_id,
            lease_remaining=left,
            token=None if held is None else held.token,
        )

    def _prolonged(self, value: Value, keep: float, stamp: str, *, group: str, register: bool) -> Value:
        """Return the value with register and group kept for at least ``keep`` seconds from now."""
        now = self._monotonic()
        held, pages = value.register, value.group(group)
        with self._lock:
            longer = (
                register
                and held is not None
                and (held.keep is None or self._watch.left("register", "", held.keep, now) < keep)
            )
            further = pages is not None and self._watch.left("group", group, pages.keep, now) < keep
        return value.kept(keep, stamp, register=longer, groups=[group] if further else [])

    def _word(self) -> str:
        return f"{self._chance.getrandbits(64):016x}"

    def _encode(self, value: Value) -> bytes:
        stored = encode(value)
        if len(stored) > self._largest:
            raise RendezvousStateError(
                f"The run is too large for this backend ({self._about}): {len(value.nodes)} nodes and "
                f"{len(value.groups)} groups of pages need {len(stored)} bytes; the limit is {self._largest}. Use a "
                "level-2 backend: those serve thousands of nodes.",
                **self._where,
            )
        return stored

    def _decode(self, stored: bytes) -> Value:
        try:
            return decode(stored, self._largest)
        except ValueError as error:
            raise RendezvousStateError(
                f"The register cannot be read ({self._about}): {error}; it begins with {bytes(stored[:24])!r}. Another "
                "program wrote it, or another version of rdzv-core. Use the same version on all nodes, or a new run "
                "id.",
                **self._where,
            ) from error

    def _too_crowded(self, lost: int, *, maybe_applied: bool) -> RendezvousConnectionError:
        return RendezvousConnectionError(
            f"Too many nodes write at once: other nodes changed the register first, {lost} times in "
            f"{self._deadline:g} s ({self._about}). This backend serves a few hundred nodes. Raise "
            "keep_alive_interval, or use a level-2 backend: those serve thousands.",
            maybe_applied=maybe_applied,
            **self._where,
        )


def _content(value: Value) -> tuple[bytes, str] | None:
    return None if value.register is None else (value.register.state, value.register.token)


def _roster(value: Value) -> Roster:
    nodes = sorted(value.nodes, key=lambda n: (n.arrival, n.id))
    stamps = "\0".join(f"{n.born} {n.changed}" for n in nodes)
    return Roster(
        version=hashlib.blake2b(stamps.encode(), digest_size=12).hexdigest(),
        records=tuple(RosterEntry(node_id=n.id, arrival=n.arrival, record=n.record) for n in nodes),
        withdrawn=frozenset(g.id for g in value.tombstones),
    )
