"""A store in memory: the reference implementation of the contract, and the store of the simulator.

:class:`MemoryStore` is the server, with many runs and a clock; it can simulate failures. :class:`MemoryBackend` is its
level-2 client for one run, :class:`MemoryRegister` a level-1 client.

Each call first drops what has expired. To use a clock of your own without threads, call with ``timeout=0``, subscribe
with :meth:`MemoryStore.on_change`, and call :meth:`MemoryStore.sweep` at :meth:`MemoryStore.next_expiry`. Tokens and
versions contain a random word, so that a store that was rolled back never repeats one.
"""

from __future__ import annotations

import copy
import math
import random
import threading
import time
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from rdzv_core.backend import (
    HISTORY_LENGTH,
    CoordinationBackend,
    KeepAliveAnswer,
    RendezvousBackend,
    Roster,
    Token,
    Unpicklable,
    live_run_error,
)
from rdzv_core.errors import RendezvousConnectionError
from rdzv_testing.memory_run import Change, PageGroup, Register, Run

__all__ = ["Change", "MemoryBackend", "MemoryRegister", "MemoryStore", "Snapshot"]

_LONGEST_WAIT = 3600.0
"""In seconds: a condition cannot wait for an infinite time."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The saved data of a store, for :meth:`MemoryStore.restore`."""

    _runs: dict[str, Run]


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
        self._runs: dict[str, Run] = {}
        self._conditions: dict[tuple[str, Change], threading.Condition] = {}
        self._callbacks: list[Callable[[str, Change], None]] = []
        self._is_cut = False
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
            soonest = math.inf
            for each_id in self._all_or_one(run_id):
                run = self._runs.get(each_id)
                if run is not None:
                    soonest = min(soonest, run.next_expiry(), _expiry_of(run.register))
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
            for lost_id in self._all_or_one(run_id):
                self._runs.pop(lost_id, None)
                self._notify(lost_id, *Change)

    def snapshot(self) -> Snapshot:
        """Save all data."""
        with self._lock:
            return Snapshot(copy.deepcopy(self._runs))

    def restore(self, snapshot: Snapshot) -> None:
        """Restore saved data: a failover to a replica without the last writes."""
        with self._lock:
            earlier_ids = set(self._runs)
            self._runs = copy.deepcopy(snapshot._runs)
            for run_id in earlier_ids | set(self._runs):
                if run_id in self._runs:
                    # The roster will count through the same revisions again. They must not match versions from before.
                    self._runs[run_id].incarnation = self._random_word()
                self._notify(run_id, *Change)

    def cut(self) -> None:
        """Disconnect all clients: all calls fail with a connection error, blocked ones too."""
        with self._lock:
            self._is_cut = True
            for condition in self._conditions.values():
                condition.notify_all()

    def mend(self) -> None:
        """Undo :meth:`cut`."""
        with self._lock:
            self._is_cut = False

    def lose_answers(self, count: int = 1) -> None:
        """Apply the next ``count`` writes, but answer with a connection error."""
        with self._lock:
            self._answers_to_lose = count

    def _all_or_one(self, run_id: str | None) -> list[str]:
        return list(self._runs) if run_id is None else [run_id]

    # --- for the clients, which hold the lock

    def _random_word(self) -> str:
        return f"{self._rng.getrandbits(48):012x}"

    def _swept(self, run_id: str) -> Run:
        """Return the run without what has expired. Create it if it is new."""
        run = self._runs.get(run_id)
        if run is None:
            run = self._runs[run_id] = Run(self._random_word())
        self._notify(run_id, *run.sweep(self.now()))
        return run

    def _notify(self, run_id: str, *changes: Change) -> None:
        """Wake the blocked calls, and call the subscribers."""
        for change in changes:
            self._condition(run_id, change).notify_all()
            if change is Change.LEASE:  # nodes that wait for the register must wake, so that one takes over
                self._condition(run_id, Change.REGISTER).notify_all()
            for callback in tuple(self._callbacks):
                callback(run_id, change)

    def _condition(self, run_id: str, change: Change) -> threading.Condition:
        key = run_id, change
        if key not in self._conditions:
            self._conditions[key] = threading.Condition(self._lock)
        return self._conditions[key]

    def _write(self, run: Run, state: bytes) -> Register:
        """Write the register with a new token. It expires when the old one would have."""
        run.writes += 1
        expires = math.inf if run.register is None else run.register.expires
        run.register = Register(bytes(state), f"{run.writes}-{self._random_word()}", expires)
        return run.register


def _expiry_of(register: Register | None) -> float:
    return math.inf if register is None else register.expires


class _Client(Unpicklable):
    """A connection to one run."""

    def __init__(self, store: MemoryStore, run_id: str) -> None:
        self._store = store
        self._run_id = run_id
        self._closed = False

    @contextmanager
    def _reading(self) -> Iterator[Run]:
        with self._store._lock:
            yield self._enter()

    @contextmanager
    def _writing(self) -> Iterator[Run]:
        with self._store._lock:
            yield self._enter()
            if self._store._answers_to_lose:
                self._store._answers_to_lose -= 1
                raise self._broken("The answer was lost", maybe_applied=True)

    def _enter(self) -> Run:
        """Return the run's present data, or fail as a client does that cannot reach its store."""
        if self._closed:
            raise self._broken("This client was closed")
        if self._store._is_cut:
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
            if not _has_token(run.register, token):  # the write loses: return what the register holds instead
                if run.register is None:
                    return None
                return run.register.state, run.register.token, False

            written = self._store._write(run, state)
            self._notify(Change.REGISTER)
            return written.state, written.token, True


def _content(register: Register | None) -> tuple[bytes, Token] | None:
    return None if register is None else (register.state, register.token)


def _has_token(register: Register | None, token: Token | None) -> bool:
    """Whether this is the register's present token. That of an empty register is None."""
    if register is None:
        return token is None
    return isinstance(token, str) and token == register.token  # a caller may pass a token of any type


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
        self._counter_lock = threading.Lock()
        self.reads = 0
        self.writes = 0
        self.wins = 0

    def get_state(self) -> tuple[bytes, Token] | None:
        """Read the register."""
        with self._counter_lock:
            self.reads += 1
        self._wait_for_latency()
        content = super().get_state()
        self._wait_for_latency()
        return content

    def set_state(self, state: bytes, token: Token | None = None) -> tuple[bytes, Token, bool] | None:
        """Write the register if its token is still ``token``."""
        with self._counter_lock:
            self.writes += 1
        self._wait_for_latency()  # the request travels to the store
        answer = super().set_state(state, token)
        self._wait_for_latency()  # the answer travels back

        if answer is None:  # the write has failed: it had a token, but the register is empty
            return None
        _, _, did_set = answer
        if did_set:
            with self._counter_lock:
                self.wins += 1
        return answer

    def close(self) -> None:
        """Refuse new calls."""
        self._closed = True

    def _wait_for_latency(self) -> None:
        if self._latency:
            self._sleep(self._latency)


class MemoryBackend(_Client, CoordinationBackend):
    """A level-2 backend that keeps all laws.

    Args:
        store: The server.
        run_id: The run.
    """

    _leases_given_up: int | None = None
    """How often a leader had given up its lease when :meth:`wait_state` last looked; None before its first call.

    With this count, the next call notices a lease that was given up while this client did not wait.
    """

    def announce(self, node_id: str, seq: int, record: bytes, ttl: float, *, lead: bool = True) -> KeepAliveAnswer:
        """Store the node's record, and take or give up the lease."""
        with self._writing() as run:
            now = self._store.now()
            known = run.put(node_id, seq, bytes(record), now + ttl)
            if known:
                self._notify(Change.ROSTER)
                self._lead(run, node_id, now + ttl, wanted=lead)
            return run.answer(node_id, now, known=known)

    def keep_alive(
        self, node_id: str, seq: int, ttl: float, *, lead: bool = True, keep: float = 0.0, group: str = ""
    ) -> KeepAliveAnswer:
        """Renew the record; for a leader also its lease, the register and the pages."""
        with self._writing() as run:
            now = self._store.now()
            known = run.renew(node_id, seq, now + ttl)
            if known:
                self._lead(run, node_id, now + ttl, wanted=lead)
            answer = run.answer(node_id, now, known=known)
            if answer.leads and keep > 0:
                run.prolong(group, now + keep)
            return answer

    def withdraw(self, node_id: str, seq: int, ttl: float, *, keep: float | None = None) -> None:
        """Replace the record by a tombstone, and give up the lease."""
        with self._writing() as run:
            now = self._store.now()
            if not run.withdraw(node_id, seq, now + ttl):  # a late request: the node has written since
                return
            if keep is not None:
                run.expire_at(now + keep)
            self._notify(Change.ROSTER)
            self._lead(run, node_id, now, wanted=False)

    def roster(self, seen: Hashable | None = None, timeout: float = 0.0) -> Roster | None:
        """Read the live records, or the changes since the version ``seen``. Without a change, wait for one.

        Return None after ``timeout`` seconds, or if the client is closed meanwhile.
        """
        with self._store._lock:
            deadline = self._store.now() + timeout
            while True:
                # close() ends a wait without an error. A call that does not wait goes on, and fails in _enter().
                if self._closed and timeout > 0:
                    return None

                run = self._enter()
                if seen is None or run.version != seen:
                    return run.roster(seen)
                # Sleep until the roster changes or a record expires. Then look again.
                has_waited = self._wait(Change.ROSTER, deadline, run.next_expiry())
                if not has_waited:  # the time is up
                    return None

    def wait_state(self, token: Token | None, timeout: float) -> tuple[bytes, Token] | None:
        """Block until the register has another token than ``token``, and return it.

        Return None if the register is lost, a leader gives up its lease, the client is closed, or the time is up.
        """
        with self._store._lock:
            deadline = self._store.now() + timeout
            run = self._enter()
            if self._leases_given_up is None:  # leases that were given up before this client's first wait do not count
                self._leases_given_up = run.leases_given_up

            while not self._closed:
                run = self._enter()
                if not _has_token(run.register, token):
                    return _content(run.register)
                if run.leases_given_up != self._leases_given_up:  # wake the caller, so that it can take the free lease
                    self._leases_given_up = run.leases_given_up
                    return None
                # Sleep until the register changes or expires. Then look again.
                has_waited = self._wait(Change.REGISTER, deadline, _expiry_of(run.register))
                if not has_waited:  # the time is up
                    return None
            return None

    def publish(self, group: str, pages: Sequence[bytes], keep: float) -> None:
        """Store the pages of a group. If it exists, only keep it longer."""
        with self._writing() as run:
            expires = self._store.now() + keep
            if group not in run.pages:
                run.pages[group] = PageGroup(tuple(bytes(page) for page in pages), expires)
            else:
                run.pages[group].expires = max(run.pages[group].expires, expires)

    def page(self, group: str, index: int) -> bytes | None:
        """Return one page, or None."""
        with self._reading() as run:
            stored = run.pages.get(group)
            if stored is None or not 0 <= index < len(stored.pages):
                return None
            return stored.pages[index]

    def remember(self, entry: bytes, keep: float) -> None:
        """Add an entry to the history."""
        with self._writing() as run:
            if entry:  # an empty one only renews the history
                run.history = [*run.history, bytes(entry)][-HISTORY_LENGTH:]
            run.history_expires = self._store.now() + keep

    def replace_entry(self, old: bytes, new: bytes, keep: float) -> None:
        """Add an entry to the history, and delete another."""
        with self._writing() as run:
            others = [entry for entry in run.history if entry != old]
            run.history = [*others, bytes(new)][-HISTORY_LENGTH:]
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
            runs = self._store._runs.items()
            now = self._store.now()
            return tuple(sorted(run_id for run_id, run in runs if run.history and now < run.history_expires))

    def expires_in(self) -> float | None:
        """The seconds until the register expires."""
        with self._reading() as run:
            expires = _expiry_of(run.register)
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
                self._store._condition(self._run_id, change).notify_all()

    def _lead(self, run: Run, node_id: str, expires: float, *, wanted: bool) -> None:
        if run.lead(node_id, expires, wanted=wanted):
            self._notify(Change.LEASE)

    def _wait(self, change: Change, deadline: float, expiry: float) -> bool:
        """Wait for a change, an expiry or the deadline. Return False at once if the deadline is over already."""
        now = self._store.now()
        if now >= deadline:
            return False

        # The store has no thread that notices an expiry, so the caller must wake for it.
        wake_at = min(deadline, expiry, now + _LONGEST_WAIT)
        self._store._condition(self._run_id, change).wait(wake_at - now)
        return True
