"""Our handler and torch's give the same results for the same calls.

Each seed gives a script: nodes join, join again, one comes late, one closes the run. torch's handlers and ours run it
on the same kind of store, and the results of all calls are compared. The scripts leave out what we do differently on
purpose (docs/from-torch.md): lost nodes, and which node waits if too many come at once.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
import torch.distributed as dist
from rdzv_testing.suite import Waiting

from .stores import open_client, open_server

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(180)]

JOIN, LAST_CALL = 15.0, 2.0
SETTLED = 12.0
"""Seconds for every call to have its result; torch polls once a second."""

SEEDS = (0, 1, 5, 16, 17, 22, 25, 35)
"""Chosen to cover every kind of step, with one to four nodes. CI plays the first two."""

Step = tuple[Any, ...]


def script(seed: int) -> tuple[int, int, list[Step]]:
    """The minimum and maximum of nodes, and the steps."""
    rng = random.Random(seed)
    nodes = rng.randint(1, 4)
    low = rng.randint(1, nodes)
    high = rng.randint(low, nodes)
    together = rng.randint(max(1, low - 1), high)
    members = list(range(together))
    if together < low:
        return low, high, [("meet", members), ("closed?", members[0])]
    steps: list[Step] = [("meet", members), ("waiting", members)]
    for _ in range(rng.randint(1, 2)):
        act = rng.choice(["again", "late", "late"])
        newcomer = len(members)
        if act == "late" and newcomer < nodes:
            steps.append(("late", newcomer))
            if len(members) < high:
                steps += [("waiting", members), ("rejoin", members, newcomer)]
                members = [*members, newcomer]
            else:  # no room: it waits until the run is closed
                steps += [("waiting", members), ("close", members[0]), ("end", newcomer)]
                break
        else:
            steps.append(("meet", members))
        steps.append(("waiting", members))
    closer = rng.choice(members)
    return low, high, [*steps, ("close", closer), *(("closed?", node) for node in members), ("meet", members)]


def outcome(call: Waiting[Any]) -> Any:
    """The result of a join, or "blocked"."""
    try:
        return call.result(within=JOIN + SETTLED)
    except pytest.fail.Exception:
        return "blocked"


class World:
    """Runs a script with one kind of handler."""

    def __init__(self, make: Callable[[int], Any]) -> None:
        self._make = make
        self._handlers: dict[int, Any] = {}
        self._waiters: dict[int, Waiting[Any]] = {}

    def run(self, steps: list[Step]) -> list[Any]:
        """The result of each step."""
        return [getattr(self, f"_{step[0].rstrip('?')}")(*step[1:]) for step in steps]

    def _handler(self, node: int) -> Any:
        for earlier in range(node + 1):  # in order, because ranks follow it
            if earlier not in self._handlers:
                self._handlers[earlier] = self._make(earlier)
        return self._handlers[node]

    def _join(self, node: int) -> Any:
        try:
            info = self._handlers[node].next_rendezvous()
        except Exception as error:
            return type(error).__name__
        return info.rank, info.world_size

    def _meet(self, nodes: list[int]) -> dict[int, Any]:
        for node in nodes:
            self._handler(node)
        calls = {node: Waiting(lambda n=node: self._join(n)) for node in nodes}
        return {node: outcome(call) for node, call in calls.items()}

    def _late(self, node: int) -> str:
        self._handler(node)
        self._waiters[node] = Waiting(lambda: self._join(node))
        return "waits"

    def _waiting(self, nodes: list[int]) -> dict[int, int]:
        """The counts, once they have not changed for longer than torch caches them."""
        deadline, stable_since, seen = time.monotonic() + SETTLED, time.monotonic(), {}
        while time.monotonic() < deadline and time.monotonic() - stable_since < 1.5:
            now = {node: self._handlers[node].num_nodes_waiting() for node in nodes}
            if now != seen:
                seen, stable_since = now, time.monotonic()
            threading.Event().wait(0.05)
        return seen

    def _rejoin(self, members: list[int], newcomer: int) -> dict[int, Any]:
        met = self._meet(members)
        met[newcomer] = outcome(self._waiters[newcomer])
        return met

    def _close(self, node: int) -> None:
        self._handlers[node].set_closed()

    def _closed(self, node: int) -> bool:
        """Whether the node knows that the run is closed; torch polls once a second."""
        deadline = time.monotonic() + 8
        while not (closed := self._handlers[node].is_closed()) and time.monotonic() < deadline:
            threading.Event().wait(0.05)
        return bool(closed)

    def _end(self, node: int) -> Any:
        return outcome(self._waiters[node])

    def end(self) -> None:
        """Shut down all handlers."""
        for handler in self._handlers.values():
            handler.shutdown()


@pytest.fixture
def open_store(request: pytest.FixtureRequest) -> Callable[[], Callable[[], Any]]:
    """Opens a new store, and returns a function that opens clients of it."""
    kept = []

    def open_one() -> Callable[[], Any]:
        store = dist.HashStore() if request.param == "hash" else open_server()
        kept.append(store)
        return (lambda: store) if request.param == "hash" else (lambda: open_client(store.port))

    return open_one


def with_torch(low: int, high: int, client: Callable[[], Any]) -> World:
    from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import C10dRendezvousBackend
    from torch.distributed.elastic.rendezvous.dynamic_rendezvous import DynamicRendezvousHandler, RendezvousTimeout

    timeout = RendezvousTimeout(timedelta(seconds=JOIN), timedelta(seconds=LAST_CALL))

    def make(node: int) -> Any:
        store = client()
        backend = C10dRendezvousBackend(store, "run")
        return DynamicRendezvousHandler.from_backend("run", store, backend, low, high, "127.0.0.1", timeout)

    return World(make)


def with_ours(low: int, high: int, client: Callable[[], Any]) -> World:
    from rdzv_c10d import C10dRendezvousBackend

    from rdzv_core import DynamicRendezvousHandler, RendezvousTimeout

    timeout = RendezvousTimeout(timedelta(seconds=JOIN), timedelta(seconds=LAST_CALL))

    def make(node: int) -> Any:
        store = client()
        return DynamicRendezvousHandler.from_backend(
            "run",
            store,
            C10dRendezvousBackend(store, "run"),
            low,
            high,
            "127.0.0.1",
            timeout,
            options={"scale_up_delay": 0},  # torch admits a new node at once
        )

    return World(make)


def with_store(seed: int) -> object:
    store = "tcp" if seed % 2 else "hash"
    return pytest.param(seed, store, marks=[] if seed in SEEDS[:2] else pytest.mark.before_release)


@pytest.mark.before_release
@pytest.mark.parametrize(("seed", "open_store"), [with_store(seed) for seed in SEEDS], indirect=["open_store"])
def test_handler_gives_the_same_results_as_torchs_for_random_scripts(open_store, seed, monkeypatch):
    # Else torch's rank 0 publishes its address in the first round only, and a later node waits for it in vain.
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    low, high, steps = script(seed)

    for _ in range(2):  # on a busy machine torch's nodes may miss each other once
        worlds = [with_ours(low, high, open_store()), with_torch(low, high, open_store())]
        with ThreadPoolExecutor(2) as pool:
            outcomes = list(pool.map(lambda world: world.run(steps), worlds))
        for world in worlds:
            world.end()
        if outcomes[0] == outcomes[1]:
            return

    report = "\n".join(
        f"{step}: ours {mine}, torch's {theirs}"
        for step, mine, theirs in zip(steps, outcomes[0], outcomes[1], strict=True)
    )
    pytest.fail(f"{low}:{high} nodes\n{report}")


@pytest.mark.before_release
def test_the_scripts_cover_every_kind_of_step():
    kinds = {step[0] for seed in SEEDS for step in script(seed)[2]}
    assert kinds == {"meet", "waiting", "late", "rejoin", "close", "closed?", "end"}
