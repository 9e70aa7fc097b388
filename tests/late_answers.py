"""Lets a store's answers and pushes be late, and checks that no copy in a backend goes back or stays behind.

The checks use only the contract of a backend, so they fit each kind of cache. A seed repeats the calls and the delays,
but not the timing of the threads.
"""

from __future__ import annotations

import ssl
import threading
import time
from collections.abc import Callable
from operator import itemgetter
from random import Random
from typing import Any

import pytest
from rdzv_testing.proxy import FaultProxy
from rdzv_testing.suite import Waiting, eventually

from rdzv_core.backend import CoordinationBackend, Roster, Token

SEEDS = [0, pytest.param(1, marks=pytest.mark.slow)]

NODES = ("a", "b", "c", "d")
BURSTS = 20
LONGEST_DELAY = 0.04
"""Seconds. That is enough for several other calls to overtake a late one."""

LONG = 600.0
"""Seconds for each TTL and each wait. No timeout may repair a copy."""

PATIENCE = 60.0
WITHDRAWN = b"withdrawn"


def random_delays(seed: object, *, share: float = 0.5, longest: float = LONGEST_DELAY) -> Callable[[], float]:
    """Return a function that draws the delay of one answer. Only a ``share`` of the answers is late."""
    rng = Random(f"delays {seed}")
    return lambda: rng.uniform(0.0, longest) if rng.random() < share else 0.0


class LateProxy(FaultProxy):
    """Delays each piece of an answer by ``next_delay()`` seconds. It loses nothing, and keeps a connection's order."""

    def __init__(
        self,
        host: str,
        port: int,
        next_delay: Callable[[], float],
        *,
        tls: tuple[ssl.SSLContext, ssl.SSLContext] | None = None,
    ) -> None:
        super().__init__(host, port, tls=tls)
        self._next_delay = next_delay

    def _forward_reply(self, pipe: Any, data: bytes) -> None:
        self.delay = self._next_delay()
        super()._forward_reply(pipe, data)
        self.delay = 0.0  # requests are never late


def check_copies(client: CoordinationBackend, writer: CoordinationBackend, seed: int) -> None:
    """Change a run through ``writer``, while ``client``, whose answers are late, reads and waits as a leader does.

    Both must be new clients of the same empty run. This closes ``client``.
    """
    rng = Random(seed)
    store = _Store(writer)
    leader = _Leader(client, store)

    try:
        for _ in range(BURSTS):
            _change_roster(rng, store, leader)
            _change_register(rng, store, leader)
            eventually("the waits have brought the last changes", leader.is_up_to_date, within=PATIENCE)
            leader.read_changes()
    finally:
        leader.close()


def _change_roster(rng: Random, store: _Store, leader: _Leader) -> None:
    def write() -> None:
        store.write_node(rng.choice(NODES), withdraws=rng.random() < 0.4)

    read = Waiting(rng.choice((leader.read_all, leader.read_all, leader.read_changes)))
    for _ in range(rng.randint(1, 4)):
        time.sleep(rng.uniform(0.0, LONGEST_DELAY / 8))  # spreads the writes over the time of the read
        write()
    read.result(within=PATIENCE)

    # If the read has damaged a copy, the next push passes the damage on. Another read might repair it first.
    write()


def _change_register(rng: Random, store: _Store, leader: _Leader) -> None:
    for _ in range(rng.randint(1, 3)):
        store.write_register(by=leader.client if rng.random() < 0.25 else store.writer)
    leader.read_register()


class _Store:
    """Makes all writes, one after the other, and so knows each state that the store has had."""

    def __init__(self, writer: CoordinationBackend) -> None:
        self.writer = writer
        self._seq = 0
        self._token: Token | None = None
        self.states: dict[str, list[bytes | None]] = {node_id: [None] for node_id in NODES}
        """Each node's records, tombstones and times without either. The last one may still be under way."""
        self.written = dict.fromkeys(NODES, 0)
        """The index of each node's last state that the store has confirmed."""
        self.register = 0
        """The number of confirmed writes of the register. Each stores its own number."""

    def write_node(self, node_id: str, *, withdraws: bool) -> None:
        self._seq += 1
        states = self.states[node_id]
        if withdraws:
            states.append(WITHDRAWN)
            self.writer.withdraw(node_id, self._seq, LONG)
        else:
            if states[-1] == WITHDRAWN:
                states.append(None)  # a store without transactions first deletes the tombstone
            record = b"record %d" % self._seq
            states.append(record)
            self.writer.announce(node_id, self._seq, record, LONG, lead=False)
        self.written[node_id] = len(states) - 1

    def write_register(self, by: CoordinationBackend) -> None:
        answer = by.set_state(b"%d" % (self.register + 1), self._token)
        assert answer is not None
        _, self._token, is_written = answer
        assert is_written, "a write with the current token has failed"
        self.register += 1


class _Leader:
    """Uses a client as the threads of a leader do: two wait for changes, while a third reads."""

    def __init__(self, client: CoordinationBackend, store: _Store) -> None:
        self.client = client
        self._store = store
        self._is_closed = False

        self._lock = threading.Lock()
        self._returned = dict.fromkeys(NODES, 0)
        """The index of each node's newest state that any call has returned."""

        self._read = self._call_roster(None, 0.0)
        self._pushed = self._read
        # These two are the number of a write, and its token.
        self._read_register: tuple[int, Token | None] = 0, None
        self._pushed_register = self._read_register
        self._waits = [Waiting(self._follow_roster), Waiting(self._follow_register)]

    def read_all(self) -> None:
        self._read = self._call_roster(None, 0.0)

    def read_changes(self) -> None:
        self._read = self._call_roster(self._read, 0.0)

    def read_register(self) -> None:
        found = self.client.get_state()
        assert found is not None
        state, token = found
        assert int(state) == self._store.register, f"get_state() has gone back to write {int(state)}"
        self._read_register = int(state), token

    def is_up_to_date(self) -> bool:
        """Whether the two waits have brought the store's present state. Raises what has ended a wait."""
        for wait in self._waits:
            if not wait.blocks(0.0):
                wait.result()

        has_roster = all(_state_in(self._pushed, node_id) == self._store.states[node_id][-1] for node_id in NODES)
        register, _token = self._pushed_register
        return has_roster and register == self._store.register

    def close(self) -> None:
        self._is_closed = True
        self.client.close()
        for wait in self._waits:
            assert not wait.blocks(PATIENCE)

    def _follow_roster(self) -> None:
        while not self._is_closed:
            self._pushed = self._call_roster(self._pushed, LONG)

    def _follow_register(self) -> None:
        while not self._is_closed:
            # Each wait begins at the newest write that this client knows. Its copy may not have that write yet.
            self._pushed_register = max(self._pushed_register, self._read_register, key=itemgetter(0))
            known, token = self._pushed_register

            found = self.client.wait_state(token, LONG)
            if found is None:
                continue
            state, token = found
            assert int(state) > known, f"wait_state() has gone back from write {known} to write {int(state)}"
            self._pushed_register = int(state), token

    def _call_roster(self, known: Roster | None, timeout: float) -> Roster:
        """Call ``roster()``, check its answer, and return the complete roster."""
        # No call may go back behind an earlier one. A call that does not wait must also show each confirmed write.
        with self._lock:
            oldest = dict(self._returned)
        if not timeout:
            oldest = {node_id: max(index, self._store.written[node_id]) for node_id, index in oldest.items()}

        changes = self.client.roster(None if known is None else known.version, timeout)
        if changes is not None:
            roster = changes.onto(known)
        else:
            assert known is not None
            if timeout:
                return known  # a wait that ends empty promises nothing
            roster = known

        for node_id in NODES:
            self._note_state(node_id, _state_in(roster, node_id), oldest[node_id])
        return roster

    def _note_state(self, node_id: str, state: bytes | None, oldest: int) -> None:
        allowed = self._store.states[node_id][oldest:]
        assert state in allowed, f"roster() has gone back: node {node_id} has {state}, and not one of {allowed}"
        with self._lock:
            self._returned[node_id] = max(self._returned[node_id], oldest + allowed.index(state))


def _state_in(roster: Roster, node_id: str) -> bytes | None:
    """Return a node's record, ``WITHDRAWN`` for a tombstone, or None."""
    for entry in roster.records:
        if entry.node_id == node_id:
            return entry.record
    return WITHDRAWN if node_id in roster.withdrawn else None
