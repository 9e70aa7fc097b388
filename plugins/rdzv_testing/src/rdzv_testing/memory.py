"""A store in memory: the reference implementation of the contract, and the store of the simulator.

:class:`MemoryStore` is the server, with many runs and a clock; it can simulate failures. :class:`MemoryBackend` is its
level-2 client for one run, :class:`MemoryRegister` a level-1 client.

Each call first drops what has expired. To use a clock of your own without threads, call with ``timeout=0``, subscribe
with :meth:`MemoryStore.on_change`, and call :meth:`MemoryStore.sweep` at :meth:`MemoryStore.next_expiry`. Tokens and
versions contain a random word, so that a store that was rolled back never repeats one.
"""

from __future__ import annotations

import copy
import enum
import heapq
import math
import random
import threading
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from rdzv_core.backend import (
    HISTORY_LENGTH,
    CoordinationBackend,
    KeepAliveAnswer,
    RendezvousBackend,
    Roster,
    RosterEntry,
    Token,
    Unpicklable,
    live_run_error,
)
from rdzv_core.errors import RendezvousConnectionError

__all__ = ["Change", "MemoryBackend", "MemoryRegister", "MemoryStore", "Snapshot"]

_DEPARTURES_KEPT = 4096
"""The number of departures kept to answer with changes; a reader that is further behind gets the whole roster."""

_LONGEST_WAIT = 3600.0
"""In seconds: a condition cannot wait for an infinite time."""


class Change(enum.Enum):
    """The kinds of changes in the store."""

    REGISTER = "register"
    """The register was written, lost or rolled back, or has expired."""
    ROSTER = "roster"
    """A record was added, changed or removed, or has expired."""
    LEASE = "lease"
    """A leader gave its lease up. (A lease that expires is no change: all nodes know when.)"""


@dataclass(slots=True)
class _Register:
    state: bytes
    token: str
    expires: float


@dataclass(slots=True)
class _Record:
    seq: int
    record: bytes
    expires: float
    arrival: int
    born: int
    """The roster's number when the record was added."""
    changed: int
    """The roster's number when these bytes were announced."""


@dataclass(slots=True)
class _Tombstone:
    seq: int
    expires: float


@dataclass(slots=True)
class _Lease:
    owner: str
    expires: float


@dataclass(slots=True)
class _Pages:
    pages: tuple[bytes, ...]
    expires: float


@dataclass(slots=True)
class _Departure:
    number: int
    node_id: str
    born: int


@dataclass(slots=True)
class _Run:
    """The data of one run. The caller has the lock and the clock."""

    incarnation: str
    """A random word that changes after data loss, so that old versions are invalid."""
    register: _Register | None = None
    writes: int = 0
    history: list[bytes] = field(default_factory=list)
    history_expires: float = 0.0
    records: dict[str, _Record] = field(default_factory=dict)
    """By id, in the order of their last announce."""
    arrivals: int = 0
    number: int = 0
    """The number of changes of the roster."""
    departures: list[_Departure] = field(default_factory=list)
    departures_since: int = 0
    """Departures up to this roster number are forgotten."""
    expiries: list[tuple[float, str]] = field(default_factory=list)
    """A heap with one entry per record, not later than its expiry."""
    tombstones: dict[str, _Tombstone] = field(default_factory=dict)
    burials: list[tuple[float, str]] = field(default_factory=list)
    """A heap of the expiries of tombstones."""
    lease: _Lease | None = None
    leases_given_up: int = 0
    pages: dict[str, _Pages] = field(default_factory=dict)

    @property
    def version(self) -> tuple[str, int]:
        return self.incarnation, self.number

    def put(self, node_id: str, seq: int, record: bytes, expires: float) -> bool:
        """Store a record. Return False if the stored one is newer."""
        known, buried = self.records.get(node_id), self.tombstones.get(node_id)
        if (known is not None and seq < known.seq) or (buried is not None and seq <= buried.seq):
            return False
        self.records.pop(node_id, None)
        self.tombstones.pop(node_id, None)
        self.number += 1
        if known is None:
            self.arrivals += 1
            arrival, born = self.arrivals, self.number
        else:
            arrival, born = known.arrival, known.born
        self.records[node_id] = _Record(seq, record, expires, arrival, born, changed=self.number)
        if known is None or expires < known.expires:
            heapq.heappush(self.expiries, (expires, node_id))
        return True

    def renew(self, node_id: str, seq: int, expires: float) -> bool:
        """Renew a record. Return False if there is none with exactly this ``seq``."""
        known = self.records.get(node_id)
        if known is None or known.seq != seq:
            return False
        if expires < known.expires:
            heapq.heappush(self.expiries, (expires, node_id))
        known.expires = expires
        return True

    def bury(self, node_id: str, seq: int, expires: float) -> bool:
        """Replace a record by a tombstone. Return False if the record is newer."""
        known, buried = self.records.get(node_id), self.tombstones.get(node_id)
        if (known is not None and seq < known.seq) or (buried is not None and seq < buried.seq):
            return False
        self.tombstones[node_id] = _Tombstone(seq, expires)
        heapq.heappush(self.burials, (expires, node_id))
        if not self.remove(node_id):
            self.number += 1
        return True

    def remove(self, node_id: str) -> bool:
        """Remove a record, and note its departure."""
        known = self.records.pop(node_id, None)
        if known is None:
            return False
        self.number += 1
        self.departures.append(_Departure(self.number, node_id, known.born))
        if len(self.departures) > _DEPARTURES_KEPT:
            half = len(self.departures) // 2
            self.departures_since = self.departures[half - 1].number
            del self.departures[:half]
        return True

    def next_expiry(self) -> float:
        """Return when the next record expires; infinity if none does."""
        heap = self.expiries
        while heap:
            expires, node_id = heap[0]
            known = self.records.get(node_id)
            if known is not None and known.expires == expires:
                return expires
            heapq.heappop(heap)
            if known is not None:
                heapq.heappush(heap, (known.expires, node_id))
        return math.inf

    def roster(self, seen: Hashable | None) -> Roster:
        """Return the live records, or only the changes since ``seen`` if possible."""
        base = self._number_of(seen)
        withdrawn = frozenset(self.tombstones)
        if base is None:
            return Roster(version=self.version, records=_entries(self.records.items()), withdrawn=withdrawn)
        fresh: list[tuple[str, _Record]] = []
        for node_id in reversed(self.records):
            if self.records[node_id].changed <= base:
                break
            fresh.append((node_id, self.records[node_id]))
        gone = frozenset(
            d.node_id for d in self.departures if d.born <= base < d.number and d.node_id not in self.records
        )
        return Roster(version=self.version, records=_entries(fresh), withdrawn=withdrawn, base=seen, gone=gone)

    def _number_of(self, seen: Hashable | None) -> int | None:
        match seen:
            case (self.incarnation, int(number)) if self.departures_since <= number <= self.number:
                return number
            case _:
                return None

    def lead(self, node_id: str, expires: float, *, wanted: bool) -> bool:
        """Take, keep or give up the lease. Return whether this node gave it up."""
        holds = self.lease is not None and self.lease.owner == node_id
        if wanted and (self.lease is None or holds):
            self.lease = _Lease(node_id, expires)
        elif holds and not wanted:
            self.lease = None
            self.leases_given_up += 1
            return True
        return False

    def keep_alive(self, node_id: str, now: float, *, known: bool) -> KeepAliveAnswer:
        """Return the answer to a keep-alive."""
        return KeepAliveAnswer(
            known=known,
            leads=known and self.lease is not None and self.lease.owner == node_id,
            lease_remaining=0.0 if self.lease is None else self.lease.expires - now,
            token=None if self.register is None else self.register.token,
        )

    def prolong(self, group: str, expires: float) -> None:
        """Keep the register and a group of pages at least until ``expires``."""
        if self.register is not None:
            self.register.expires = _later(self.register.expires, expires)
        if group in self.pages:
            self.pages[group].expires = _later(self.pages[group].expires, expires)

    def expire_at(self, expires: float) -> None:
        """Let the register and all pages expire at ``expires``."""
        if self.register is not None:
            self.register.expires = expires
        for group in self.pages.values():
            group.expires = expires

    def sweep(self, now: float) -> set[Change]:
        """Drop what has expired. Return the changes."""
        changes: set[Change] = set()
        while self.next_expiry() <= now:
            _, node_id = heapq.heappop(self.expiries)
            self.remove(node_id)
            changes.add(Change.ROSTER)
        if self.register is not None and self.register.expires <= now:
            self.register = None
            changes.add(Change.REGISTER)
        if self.lease is not None and self.lease.expires <= now:
            self.lease = None
        while self.burials and self.burials[0][0] <= now:
            expires, node_id = heapq.heappop(self.burials)
            if node_id in self.tombstones and self.tombstones[node_id].expires == expires:
                del self.tombstones[node_id]
        for group in [g for g, p in self.pages.items() if p.expires <= now]:
            del self.pages[group]
        return changes


def _entries(records: Iterable[tuple[str, _Record]]) -> tuple[RosterEntry, ...]:
    entries = (RosterEntry(node_id=i, arrival=r.arrival, record=r.record) for i, r in records)
    return tuple(sorted(entries, key=lambda e: e.arrival))


def _later(expires: float, candidate: float) -> float:
    """Return the later time; a register without a limit gets one."""
    return candidate if math.isinf(expires) else max(expires, candidate)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The saved data of a store, for :meth:`MemoryStore.restore`."""

    _runs: dict[str, _Run]


class MemoryStore:
    """The server.

    Args:
        now: The store's clock, in seconds. Blocking calls need the default.
        rng: The source of random words in tokens and versions.
    """

    def __init__(self, *, now: Callable[[], float] = time.monotonic, rng: random.Random | None = None) -> None:
        self.now = now
        self._rng = rng or random.Random()
        self._lock = threading.RLock()
        self._runs: dict[str, _Run] = {}
        self._subjects: dict[tuple[str, Change], threading.Condition] = {}
        self._callbacks: list[Callable[[str, Change], None]] = []
        self._cut = False
        self._answers_to_lose = 0

    def on_change(self, callback: Callable[[str, Change], None]) -> Callable[[], None]:
        """Call ``callback(run_id, change)`` after each change. It must not call the store, which is locked.

        Returns:
            A function that ends the subscription.
        """
        with self._lock:
            self._callbacks.append(callback)

        def unsubscribe() -> None:
            with self._lock:
                if callback in self._callbacks:
                    self._callbacks.remove(callback)

        return unsubscribe

    def next_expiry(self, run_id: str | None = None) -> float | None:
        """Return when the next record or register expires, in all runs or in one; None if none does."""
        with self._lock:
            runs = self._runs.values() if run_id is None else filter(None, [self._runs.get(run_id)])
            moments = [m for run in runs for m in (run.next_expiry(), _expiry_of(run.register))]
            soonest = min(moments, default=math.inf)
            return None if math.isinf(soonest) else soonest

    def sweep(self) -> None:
        """Drop what has expired, in all runs."""
        with self._lock:
            for run_id in list(self._runs):
                self._swept(run_id)

    def runs(self) -> tuple[str, ...]:
        """Return the ids of all runs with data."""
        with self._lock:
            self.sweep()
            return tuple(run_id for run_id, run in self._runs.items() if run.register or run.records or run.pages)

    # --- direct access

    def peek(self, run_id: str) -> bytes | None:
        """Read the register directly, even while the store is cut off."""
        with self._lock:
            register = self._swept(run_id).register
            return None if register is None else register.state

    def poke(self, run_id: str, state: bytes) -> None:
        """Overwrite the register directly."""
        with self._lock:
            run = self._swept(run_id)
            self._write(run, state)
            self._notify(run_id, Change.REGISTER)

    # --- failures

    def wipe(self, run_id: str | None = None) -> None:
        """Delete all data, or that of one run: a restart without persistence."""
        with self._lock:
            for lost in list(self._runs) if run_id is None else [run_id]:
                self._runs.pop(lost, None)
                self._notify(lost, *Change)

    def snapshot(self) -> Snapshot:
        """Save all data."""
        with self._lock:
            return Snapshot(copy.deepcopy(self._runs))

    def restore(self, snapshot: Snapshot) -> None:
        """Restore saved data: a failover to a replica without the last writes."""
        with self._lock:
            before = set(self._runs)
            self._runs = copy.deepcopy(snapshot._runs)
            for run_id in before | set(self._runs):
                if run_id in self._runs:
                    self._runs[run_id].incarnation = self._word()
                self._notify(run_id, *Change)

    def cut(self) -> None:
        """Disconnect all clients: all calls fail with a connection error, blocked ones too."""
        with self._lock:
            self._cut = True
            for subject in self._subjects.values():
                subject.notify_all()

    def mend(self) -> None:
        """Undo :meth:`cut`."""
        with self._lock:
            self._cut = False

    def lose_answers(self, count: int = 1) -> None:
        """Apply the next ``count`` writes, but answer with a connection error."""
        with self._lock:
            self._answers_to_lose = count

    # --- for the clients

    def _word(self) -> str:
        return f"{self._rng.getrandbits(48):012x}"

    def _swept(self, run_id: str) -> _Run:
        run = self._runs.get(run_id)
        if run is None:
            run = self._runs[run_id] = _Run(self._word())
        self._notify(run_id, *run.sweep(self.now()))
        return run

    def _notify(self, run_id: str, *changes: Change) -> None:
        for change in changes:
            self._subject(run_id, change).notify_all()
            if change is Change.LEASE:
                self._subject(run_id, Change.REGISTER).notify_all()
            for callback in tuple(self._callbacks):
                callback(run_id, change)

    def _subject(self, run_id: str, change: Change) -> threading.Condition:
        key = run_id, change
        if key not in self._subjects:
            self._subjects[key] = threading.Condition(self._lock)
        return self._subjects[key]

    def _write(self, run: _Run, state: bytes) -> _Register:
        run.writes += 1
        expires = math.inf if run.register is None else run.register.expires
        run.register = _Register(bytes(state), f"{run.writes}-{self._word()}", expires)
        return run.register


def _expiry_of(register: _Register | None) -> float:
    return math.inf if register is None else register.expires


class _Client(Unpicklable):
    """A connection to one run."""

    def __init__(self, store: MemoryStore, run_id: str) -> None:
        self._store = store
        self._run_id = run_id
        self._closed = False

    @contextmanager
    def _reading(self) -> Iterator[_Run]:
        with self._store._lock:
            yield self._enter()

    @contextmanager
    def _writing(self) -> Iterator[_Run]:
        with self._store._lock:
            yield self._enter()
            if self._store._answers_to_lose:
                self._store._answers_to_lose -= 1
                raise self._broken("The answer was lost", maybe_applied=True)

    def _enter(self) -> _Run:
        if self._closed:
            raise self._broken("This client was closed")
        if self._store._cut:
            raise self._broken("The store is cut off")
        return self._store._swept(self._run_id)

    def _notify(self, *changes: Change) -> None:
        self._store._notify(self._run_id, *changes)

    def _broken(self, what: str, *, maybe_applied: bool = False) -> RendezvousConnectionError:
        return RendezvousConnectionError(
            f"{what} (run {self._run_id!r}, backend memory).",
            maybe_applied=maybe_applied,
            run_id=self._run_id,
            backend="memory",
        )

    @property
    def name(self) -> str:
        """``memory``."""
        return "memory"

    def get_state(self) -> tuple[bytes, Token] | None:
        """Read the register."""
        with self._reading() as run:
            return _content(run.register)

    def set_state(self, state: bytes, token: Token | None = None) -> tuple[bytes, Token, bool] | None:
        """Write the register if its token is still ``token``. It expires when the old one would have."""
        with self._writing() as run:
            if not _carries(run.register, token):
                held = _content(run.register)
                return None if held is None else (*held, False)
            written = self._store._write(run, state)
            self._notify(Change.REGISTER)
            return written.state, written.token, True


def _content(register: _Register | None) -> tuple[bytes, Token] | None:
    return None if register is None else (register.state, register.token)


def _carries(register: _Register | None, token: Token | None) -> bool:
    if register is None or token is None:
        return register is None and token is None
    return isinstance(token, str) and token == register.token


class MemoryRegister(_Client, RendezvousBackend):
    """A level-1 backend: only the register of one run.

    Args:
        store: The server.
        run_id: The run.
        latency: Seconds that a call takes to the store, and its answer back.
        sleep: Sleeps for that time.

    Attributes:
        reads: The number of calls of ``get_state``.
        writes: The number of calls of ``set_state``.
        wins: How many of these wrote the register.
    """

    def __init__(
        self,
        store: MemoryStore,
        run_id: str,
        *,
        latency: float = 0.0,
        sleep: Callable[[float], object] = time.sleep,
    ) -> None:
        super().__init__(store, run_id)
        self._latency = latency
        self._sleep = sleep
        self._counting = threading.Lock()
        self.reads = self.writes = self.wins = 0

    def get_state(self) -> tuple[bytes, Token] | None:
        """Read the register."""
        with self._counting:
            self.reads += 1
        self._pass_time()
        held = super().get_state()
        self._pass_time()
        return held

    def set_state(self, state: bytes, token: Token | None = None) -> tuple[bytes, Token, bool] | None:
        """Write the register if its token is still ``token``."""
        with self._counting:
            self.writes += 1
        self._pass_time()
        answer = super().set_state(state, token)
        self._pass_time()
        if answer is not None and answer[2]:
            with self._counting:
                self.wins += 1
        return answer

    def close(self) -> None:
        """Refuse new calls."""
        self._closed = True

    def _pass_time(self) -> None:
        if self._latency:
            self._sleep(self._latency)


class MemoryBackend(_Client, CoordinationBackend):
    """A level-2 backend that keeps all laws.

    Args:
        store: The server.
        run_id: The run.
    """

    _leases_given_up: int | None = None
    """How many a wait has reported, or found at its first call."""

    def announce(self, node_id: str, seq: int, record: bytes, ttl: float, *, lead: bool = True) -> KeepAliveAnswer:
        """Store the node's record, and take or give up the lease."""
        with self._writing() as run:
            now = self._store.now()
            known = run.put(node_id, seq, bytes(record), now + ttl)
            if known:
                self._notify(Change.ROSTER)
                self._lead(run, node_id, now + ttl, wanted=lead)
            return run.keep_alive(node_id, now, known=known)

    def keep_alive(
        self, node_id: str, seq: int, ttl: float, *, lead: bool = True, keep: float = 0.0, group: str = ""
    ) -> KeepAliveAnswer:
        """Renew the record; for a leader also its lease, the register and the pages."""
        with self._writing() as run:
            now = self._store.now()
            known = run.renew(node_id, seq, now + ttl)
            if known:
                self._lead(run, node_id, now + ttl, wanted=lead)
            answer = run.keep_alive(node_id, now, known=known)
            if answer.leads and keep > 0:
                run.prolong(group, now + keep)
            return answer

    def withdraw(self, node_id: str, seq: int, ttl: float, *, keep: float | None = None) -> None:
        """Replace the record by a tombstone, and give up the lease."""
        with self._writing() as run:
            now = self._store.now()
            if not run.bury(node_id, seq, now + ttl):
                return
            if keep is not None:
                run.expire_at(now + keep)
            self._notify(Change.ROSTER)
            self._lead(run, node_id, now, wanted=False)

    def roster(self, seen: Hashable | None = None, timeout: float = 0.0) -> Roster | None:
        """Read the live records, or the changes since ``seen``. Block while there are none."""
        with self._store._lock:
            deadline = self._store.now() + timeout
            while not (self._closed and timeout > 0):
                run = self._enter()
                if seen is None or run.version != seen:
                    return run.roster(seen)
                if not self._wait(Change.ROSTER, deadline, run.next_expiry()):
                    break
            return None

    def wait_state(self, token: Token | None, timeout: float) -> tuple[bytes, Token] | None:
        """Block until the token changes, the register is lost, or a leader gives up its lease."""
        with self._store._lock:
            deadline = self._store.now() + timeout
            run = self._enter()
            if self._leases_given_up is None:
                self._leases_given_up = run.leases_given_up
            while not self._closed:
                run = self._enter()
                if not _carries(run.register, token):
                    return _content(run.register)
                if run.leases_given_up != self._leases_given_up:
                    self._leases_given_up = run.leases_given_up
                    break
                if not self._wait(Change.REGISTER, deadline, _expiry_of(run.register)):
                    break
            return None

    def publish(self, group: str, pages: Sequence[bytes], keep: float) -> None:
        """Store the pages of a group. If it exists, only keep it longer."""
        with self._writing() as run:
            expires = self._store.now() + keep
            if group not in run.pages:
                run.pages[group] = _Pages(tuple(bytes(page) for page in pages), expires)
            else:
                run.pages[group].expires = max(run.pages[group].expires, expires)

    def page(self, group: str, index: int) -> bytes | None:
        """Return one page, or None."""
        with self._reading() as run:
            held = run.pages.get(group)
            if held is None or not 0 <= index < len(held.pages):
                return None
            return held.pages[index]

    def remember(self, entry: bytes, keep: float) -> None:
        """Add an entry to the history."""
        with self._writing() as run:
            if entry:
                run.history = [*run.history, bytes(entry)][-HISTORY_LENGTH:]
            run.history_expires = self._store.now() + keep

    def replace_entry(self, old: bytes, new: bytes, keep: float) -> None:
        """Add an entry to the history, and delete another."""
        with self._writing() as run:
            run.history = [*(entry for entry in run.history if entry != old), bytes(new)][-HISTORY_LENGTH:]
            run.history_expires = self._store.now() + keep

    def history(self) -> tuple[bytes, ...]:
        """The entries of the history, oldest first."""
        with self._reading() as run:
            return tuple(run.history) if self._store.now() < run.history_expires else ()

    def runs(self) -> tuple[str, ...]:
        """The ids of all runs in the store."""
        with self._store._lock:
            return tuple(sorted(self._store._runs))

    def remembered_runs(self) -> tuple[str, ...]:
        """The ids of all runs that have a history."""
        with self._store._lock:
            runs, now = self._store._runs.items(), self._store.now()
            return tuple(sorted(run_id for run_id, run in runs if run.history and now < run.history_expires))

    def expires_in(self) -> float | None:
        """The seconds until the register expires."""
        with self._reading() as run:
            expires = run.register.expires if run.register else math.inf
            return None if expires == math.inf else expires - self._store.now()

    def forget(self) -> None:
        """Delete the data of the run, unless nodes are alive."""
        with self._writing() as run:
            if run.records:
                raise live_run_error(run.records, run_id=self._run_id, backend=self.name)
            self._store.wipe(self._run_id)

    def close(self) -> None:
        """Wake blocked calls, and refuse new ones."""
        with self._store._lock:
            self._closed = True
            for change in Change:
                self._store._subject(self._run_id, change).notify_all()

    def _lead(self, run: _Run, node_id: str, expires: float, *, wanted: bool) -> None:
        if run.lead(node_id, expires, wanted=wanted):
            self._notify(Change.LEASE)

    def _wait(self, subject: Change, deadline: float, expiry: float) -> bool:
        """Wait for a change, an expiry or the deadline. Return False if the deadline is over."""
        now = self._store.now()
        if now >= deadline:
            return False
        self._store._subject(self._run_id, subject).wait(min(deadline, expiry, now + _LONGEST_WAIT) - now)
        return True
