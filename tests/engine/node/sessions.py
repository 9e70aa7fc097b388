"""Real sessions on a store in memory and a clock of our own, driven by hand."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Any

from rdzv_testing.memory import Change, MemoryBackend, MemoryStore

from rdzv_core.api import Placed
from rdzv_core.errors import (
    RendezvousConnectionError,
    RendezvousError,
)
from rdzv_core.events import (
    Event,
    RunClosed,
)
from rdzv_engine.machine.state.record import Record
from rdzv_engine.machine.state.register import Bootstrap, Register
from rdzv_engine.machine.state.rules import Policy, Rules
from rdzv_engine.node.base.orders import (
    Call,
    Close,
    Connect,
    Connected,
    FindDead,
    Host,
    Hosted,
    Join,
    Leave,
    Nudge,
    Place,
    RosterSeen,
    Sleep,
    StateSeen,
    WatchRoster,
)
from rdzv_engine.node.base.settings import SessionSettings
from rdzv_engine.node.session import Session
from rdzv_engine.wire import decode_register

RUN = "job-7"


class SessionCluster:
    """A store, a clock, and the sessions that meet there. Nothing moves but by ``settle`` and ``advance``."""

    def __init__(self) -> None:
        self.now = 100.0
        self.store = MemoryStore(now=self.monotonic, rng=Random(1))
        self.back_door = MemoryBackend(self.store, RUN)
        self.changes: set[Change] = set()
        self.store.on_change(lambda _, change: self.changes.add(change))
        self.nodes: list[SessionNode] = []
        self.pushes = True
        """Whether a change of the store wakes the nodes."""
        self.history_ttl = 0.0
        self.events: list[tuple[float, Event]] = []
        """Of all nodes, in order, with their times."""

    def monotonic(self) -> float:
        return self.now

    def wall(self) -> str:
        return "noon"

    @property
    def register(self) -> Register | None:
        data = self.store.peek(RUN)
        return None if data is None else decode_register(data)

    def node(self, name: str, low: int = 1, high: int = 1, **settings: Any) -> SessionNode:
        """Add a node with ``--nnodes=low:high``."""
        node = SessionNode(self, name, low, high, **settings)
        self.nodes.append(node)
        return node

    def settle(self) -> None:
        """Run all nodes until none has anything to do at this time."""
        for _ in range(10_000):
            self._push()
            due = [node for node in self.nodes if node.is_due]
            if not due:
                return
            due[0].go()
        raise AssertionError("the sessions do not come to rest")

    def _push(self) -> None:
        """Tell the nodes of changes in the store, as their watchers would."""
        changes, self.changes = self.changes, set()
        if not self.pushes:
            return
        for node in self.nodes:
            if node.cut or node.deaf or node.over:
                continue
            if Change.REGISTER in changes:
                found = node.backend.get_state()
                node.session.inbox.append(Nudge() if found is None else StateSeen(*found))
            if Change.LEASE in changes:
                node.session.inbox.append(Nudge())
            if Change.ROSTER in changes and node.watches:
                with suppress(RendezvousError):  # most nodes have another run key
                    node.session.inbox.append(RosterSeen(node.backend.roster(), self.now))

    def advance(self, seconds: float) -> None:
        """Let time pass, from one waking to the next."""
        until = self.now + seconds
        self.settle()
        while True:
            wakings = [node.sleeps_until for node in self.nodes if not node.over]
            expiry = self.store.next_expiry()
            if expiry is not None:
                wakings.append(expiry)
            self.now = max(self.now, min([until, *wakings]))

            self.store.sweep()
            self.settle()
            if self.now >= until:
                return


class SessionNode:
    """One session, and a driver that runs it only when the test says so. Its attributes inject faults."""

    def __init__(self, cluster: SessionCluster, name: str, low: int, high: int, **settings: Any) -> None:
        self.cluster = cluster
        self.backend = MemoryBackend(cluster.store, RUN)
        self.events: list[Event] = []
        interval, ttl = settings.pop("interval", 5.0), settings.pop("ttl", 15.0)
        rules = Rules(min_nodes=low, max_nodes=high, keep_alive_interval=interval, ttl=ttl)
        policy = settings.pop("policy", Policy(last_call_seconds=1.0, regroup_seconds=0.5))
        self.session = Session(
            Record(node_id=name, seq=0, addr=f"host-{name}", pid=1, local_id=0, min_nodes=low, max_nodes=high),
            SessionSettings(run_id=RUN, backend="memory", rules=rules, policy=policy, **settings),
            clock=cluster,
            rng=Random(name),
            emit=self._emit,
        )
        self.steps = self.session.run()
        self.sleeps_until = cluster.now
        self.watches = False
        """It watches the roster, as a leader does."""

        self.cut = False
        """Each call of the store fails."""
        self.deaf = False
        """Its calls work, but no change of the store wakes it."""
        self.over = False
        """Its session has ended. Set this to kill the node."""
        self.connect_error: Exception | None = None
        self.connects = True
        self.hosted: list[Host] = []
        self.store_addr = "h"
        self.hosts = True
        """Whether it opens a store when it is rank 0; otherwise it never comes to an end with that."""
        self.dead: frozenset[str] = frozenset()
        """What it finds to have died on its host."""
        self.calls: list[Call] = []
        self.before: Callable[[Call], None] = lambda call: None
        """Called before each call of the backend; may change the world, or raise."""
        self._answer: Any = None
        self._error: RendezvousError | None = None

    @property
    def is_due(self) -> bool:
        if self.over:
            return False
        return bool(self.session.inbox) or self.sleeps_until <= self.cluster.now

    def _emit(self, event: Event) -> None:
        self.events.append(event)
        self.cluster.events.append((self.cluster.now, event))

        has_closed_the_run = isinstance(event, RunClosed) and event.by == event.node_id
        if has_closed_the_run and self.cluster.history_ttl:
            self.backend.remember(json.dumps(event.to_dict()).encode(), self.cluster.history_ttl)

    def go(self) -> None:
        """Execute the orders of the session until it sleeps."""
        while True:
            try:
                order = self.steps.throw(self._error) if self._error is not None else self.steps.send(self._answer)
            except StopIteration:
                self.over = True
                return
            self._answer = self._error = None
            match order:
                case Sleep(until):
                    self.sleeps_until = float("inf") if until is None else until
                    return
                case Call():
                    self._call_store(order)
                case FindDead():
                    self._answer, self.dead = self.dead, frozenset()  # each is found once
                case WatchRoster():
                    self.watches = order.on
                case Place():
                    self._answer = Placed()
                case Host(assignment) if self.hosts:
                    self.hosted.append(order)
                    address = Bootstrap(addr=self.store_addr, port=assignment.round)
                    self.session.inbox.append(Hosted(assignment.round_id, address))
                case Connect(assignment) if self.connects:
                    self.session.inbox.append(
                        Connected(assignment.round_id, f"store of {assignment.round_id}", self.connect_error)
                    )

    def _call_store(self, order: Call) -> None:
        self.calls.append(order)
        try:
            self.before(order)
            if self.cut:
                raise RendezvousConnectionError("The cable is cut.")
            self._answer = getattr(self.backend, order.name)(*order.args, **order.kwargs)
        except RendezvousError as error:
            self._error = error

    def describe(self, **fields: Any) -> None:
        """Change what its record says."""
        self.session.presence.identity = replace(self.session.presence.identity, **fields)

    def tell(self, message: Any) -> Any:
        self.session.inbox.append(message)
        return message

    def join(self, timeout: float = 60.0) -> Future:
        return self.tell(Join(timeout, Future())).promise

    def close(self, only_own_round: bool = True) -> Future:
        return self.tell(Close("success", "all is done", only_own_round, 5.0, Future())).promise

    def leave(self) -> None:
        self.tell(Leave("it is time", 2.0))

    def count(self) -> Counter[str]:
        """Calls by name since the last count."""
        counted = Counter(call.name for call in self.calls)
        self.calls.clear()
        return counted


def in_a_round(cluster: SessionCluster, *names: str, low: int = 1, **settings: Any) -> list[SessionNode]:
    """Return new nodes that have formed a round. The first one leads, and their counts of calls are 0."""
    nodes = [cluster.node(name, low, len(names), **settings) for name in names]
    joins = [node.join() for node in nodes]
    cluster.advance(2.0)
    assert [promise.result(0).assignment.rank for promise in joins] == list(range(len(names)))
    for node in nodes:
        node.count()
    return nodes


def slow_down(cluster: SessionCluster, node: SessionNode, seconds: float, only: str = "") -> None:
    """Let each call of this node take so long, or ``only`` those whose name begins so."""

    def wait(call: Call) -> None:
        if call.name.startswith(only):
            cluster.now += seconds

    node.before = wait


def run_until(cluster: SessionCluster, node: SessionNode, is_done: Callable[[], object]) -> None:
    """Drive one node. On a slow store it always has something to do, so the cluster would never settle."""
    for _ in range(100):
        if is_done():
            return
        if not node.session.inbox:
            cluster.now = max(cluster.now, node.sleeps_until)
        node.go()
    raise AssertionError(node.session.reporter.story)


def fields_of(register: Register) -> dict[str, Any]:
    return {name: getattr(register, name) for name in register.__dataclass_fields__}
