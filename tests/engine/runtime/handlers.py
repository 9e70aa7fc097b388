"""Handlers with real threads that meet over a store in memory, without torch."""

from __future__ import annotations

import itertools
import math
import threading
from collections.abc import Callable
from contextlib import ExitStack
from datetime import timedelta
from typing import Any

from rdzv_testing.memory import MemoryBackend, MemoryStore
from rdzv_testing.suite import Waiting, eventually

from rdzv_core.api import Observers, RendezvousInfo, RendezvousTimeout
from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.events import Event
from rdzv_engine.machine.follow import Assignment
from rdzv_engine.machine.state.record import Record
from rdzv_engine.machine.state.register import Bootstrap, Register
from rdzv_engine.runtime.handler import DynamicRendezvousHandler
from rdzv_engine.wire import decode_record, decode_register

RUN = "job-7"
SOON = 60.0
"""Seconds within which what must happen has happened, also on a machine that does much else."""

PATIENT = {
    "keep_alive_interval": 5.0,
    "keep_alive_max_attempt": 12,
    "last_call_timeout": 60.0,
    "scale_up_delay": 0.1,
    "bootstrap_timeout": 60.0,
}
"""For a minute nobody is taken for dead, and no round begins without a node that is late."""

BRISK = {**PATIENT, "keep_alive_interval": 0.5, "keep_alive_max_attempt": 20}
"""An outage is noticed soon, since keep-alives are frequent; and nobody is taken for dead for 10 s."""

ports = itertools.count(20_000)


class Stores:
    """Stands in for rank 0's TCPStore, and notes each call."""

    def __init__(self) -> None:
        self.hosted: list[Assignment] = []
        self.connected: list[tuple[Assignment, Bootstrap]] = []
        self.closed = 0
        self.refuses_to_host: Exception | None = None
        self.refuses_to_connect: list[Exception] = []

    def host(self, assignment: Assignment) -> Bootstrap:
        self.hosted.append(assignment)
        if self.refuses_to_host is not None:
            raise self.refuses_to_host
        return Bootstrap(addr="127.0.0.1", port=next(ports))

    def connect(self, assignment: Assignment, address: Bootstrap) -> Any:
        self.connected.append((assignment, address))
        if self.refuses_to_connect:
            raise self.refuses_to_connect.pop()
        return (assignment.round, assignment.round_id, address.port)

    def close(self) -> None:
        self.closed += 1


class FaultyBackend(MemoryBackend):
    """One node's client of the store. With ``cut`` its calls meet an outage, and with ``fault`` they raise that."""

    def __init__(self, store: MemoryStore, run_id: str) -> None:
        super().__init__(store, run_id)
        self.cut = False
        self.permanent = False
        self.fault: Exception | None = None

    def _enter(self) -> Any:
        if self.fault is not None:
            raise self.fault
        if self.cut and not self._closed:
            raise RendezvousConnectionError("The cable is cut.", permanent=self.permanent)
        return super()._enter()


class HandlerNode:
    """One handler, with all that it was made of."""

    def __init__(
        self, handler: DynamicRendezvousHandler, backend: FaultyBackend, stores: Any, events: list[Event]
    ) -> None:
        self.handler = handler
        self.backend = backend
        self.stores = stores
        self.events = events

    def joins(self) -> Waiting[RendezvousInfo]:
        return Waiting(self.handler.next_rendezvous)

    def kinds(self) -> list[str]:
        return [type(event).__name__ for event in self.events]

    def event(self, kind: type[Event]) -> Any:
        """The last event of this kind, as soon as there is one."""
        found: list[Event] = eventually(
            f"{kind.__name__} on {self.handler.node_id}",
            lambda: [e for e in self.events if type(e) is kind],
            within=SOON,
        )
        return found[-1]


class HandlerCluster:
    """Makes handlers of one run, and looks into their store by the back door."""

    def __init__(self) -> None:
        self.store = MemoryStore()
        self.nodes: list[HandlerNode] = []
        self.clean_ups = ExitStack()
        self._earlier_threads = set(threading.enumerate())

    def node(
        self,
        min_nodes: int,
        max_nodes: int,
        addr: str | None = None,
        *,
        options: dict[str, Any] = PATIENT,
        join: float = 60.0,
        observers: Observers | None = None,
        stores: Any = None,
        has_network: bool = False,
        **more: Any,
    ) -> HandlerNode:
        """Add a node that has not joined yet. ``more`` are further options.

        With ``has_network``, it has real TCPStores and connections to its peers.
        """
        backend = FaultyBackend(self.store, RUN)
        if stores is None and not has_network:
            stores = Stores()
        options = {**options, **more}
        handler = DynamicRendezvousHandler.from_backend(
            RUN,
            None,
            backend,
            min_nodes,
            max_nodes,
            addr or f"host-{len(self.nodes)}",
            RendezvousTimeout(
                join=timedelta(seconds=join),
                last_call=timedelta(seconds=options.pop("last_call_timeout")),
                heartbeat=timedelta(seconds=options.get("close_timeout", SOON)),
            ),
            options.pop("keep_alive_interval"),
            options={"close_timeout": SOON, **options},
            stores=stores,
        )

        events: list[Event] = []
        handler.observe(Observers(events=events.append))
        if observers is not None:
            handler.observe(observers)

        node = HandlerNode(handler, backend, stores, events)
        self.nodes.append(node)
        return node

    def meet(self, *nodes: HandlerNode) -> list[RendezvousInfo]:
        """Let these nodes join at once, and return their results."""
        joining = [node.joins() for node in nodes]
        return [waiting.result(within=SOON) for waiting in joining]

    @property
    def register(self) -> Register | None:
        data = self.store.peek(RUN)
        return None if data is None else decode_register(data)

    @property
    def expires(self) -> float:
        """When the register expires, on the store's clock."""
        with self.store._lock:
            register = self.store._swept(RUN).register
        return math.inf if register is None else register.expires

    @property
    def records(self) -> dict[str, Record]:
        with self.store._lock:
            roster = self.store._swept(RUN).roster(None)
        return {entry.node_id: decode_record(entry.record) for entry in roster.records}

    def until(self, what: str, look: Callable[[], Any]) -> Any:
        return eventually(what, look, within=SOON)

    def seen(self, node: HandlerNode) -> Record:
        """The node's record, as soon as it is there."""
        return self.until("a record", lambda: self.records.get(node.handler.node_id))

    def lose(self, node: HandlerNode) -> None:
        """Cut a node off, and drop its record as if a TTL had passed since; the node does not know."""
        node.backend.cut = True
        MemoryBackend(self.store, RUN).withdraw(node.handler.node_id, self.seen(node).seq, SOON)

    def end(self) -> None:
        """Run the clean-ups, let all nodes leave, and check that none of their threads stays."""
        self.clean_ups.close()
        self.store.mend()
        for node in self.nodes:
            node.backend.cut = False
            node.backend.fault = None
            node.handler.post_leave("the test is over", 1.0)
        for node in self.nodes:
            node.handler.leave("the test is over", 1.0)
        self.until("no thread is left", lambda: not self.threads())

    def threads(self) -> list[str]:
        """Threads of ours that began with this cluster; other tests of this process may have theirs."""
        ours = (thread for thread in threading.enumerate() if thread not in self._earlier_threads)
        return [thread.name for thread in ours if thread.name.startswith("rdzv-")]
