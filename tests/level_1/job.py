"""A job of real handlers on the modelled store. Import it only after ``fake_time.install()``."""

from __future__ import annotations

import functools
import logging
import math
import random
import time
from collections.abc import Callable
from typing import Any

from rdzv_core import DynamicRendezvousHandler, RendezvousGracefulExitError
from rdzv_core.api import Observers
from rdzv_core.events import Event
from rdzv_core.kit.register_coordination import backend as adapter
from rdzv_engine.runtime import building
from rdzv_engine.runtime.lifetime import LEAVE_SECONDS
from tests.level_1 import fake_time
from tests.level_1.peers import ModelPeers, NoStores
from tests.level_1.store import ModelBackend, Store

CHECK_SECONDS = 0.25
"""How often a launcher asks whether it must restart its workers."""
SHUTDOWN_SECONDS = 1.0
"""How long a launcher waits for the store when it leaves. ``rdzv_launcher`` has this value too, but imports torch."""

building.TCPBootstrap = NoStores
building.Peers = ModelPeers
adapter.decode = functools.lru_cache(64)(adapter.decode)  # all nodes share one processor here
logging.disable()


class Node:
    """Acts as torchrun: it joins again when it is told to or its workers crash, and leaves when the job ends."""

    def __init__(self, job: Job, address: str) -> None:
        self.address = address
        self.process = fake_time.Process()
        self.handler: Any = None
        self.place: tuple[int, int] | None = None
        """Its rank and the world size, while its workers run."""
        self.joins = 0
        self.error = ""
        self.has_crashed = False
        self.finished_round: int | None = None
        """The last round in which its workers have finished."""
        self.exit: str | None = None
        """Why its process has exited: ``success``, ``unused`` for a spare, or ``SIGTERM``."""
        self._is_terminated = False
        self._job = job

    def run(self, delay: float) -> None:
        time.sleep(delay)
        self.handler = self._job.create_handler(self)
        try:
            while True:
                info = self.handler.next_rendezvous()
                self.place = (info.rank, info.world_size)
                self.joins += 1
                self._train()
                self.place = None
                if self._is_terminated:
                    return
                if self.finished_round is not None and self.handler.outcome == "success":
                    self._leave_after_success()
                    return
                time.sleep(random.uniform(0, self._job.spread))  # it stops its workers
        except Exception as error:
            self.place = None
            if self._is_terminated:  # the signal would have ended this wait
                return
            if isinstance(error, RendezvousGracefulExitError):
                self.handler.leave("it was not needed", SHUTDOWN_SECONDS)
                self._exit("unused")
            else:
                self.error = f"{type(error).__name__}: {error}"

    def _train(self) -> None:
        while not self.has_crashed and not self.handler.num_nodes_waiting():
            if self._job.is_work_done:
                self._finish()
                break
            time.sleep(CHECK_SECONDS)
        self.has_crashed = False

    def _finish(self) -> None:
        """Wait in the exit barrier until the job has ended, or the round must restart."""
        handler = self.handler
        _, world = self.place
        self.finished_round = handler.round
        handler.finish(rejoins=True)

        while handler.outcome is None and not handler.num_nodes_waiting():
            if sum(node.finished_round == handler.round for node in self._job.nodes) == world:
                handler.finish(world)
            time.sleep(CHECK_SECONDS)

    def _leave_after_success(self) -> None:
        reason = "its workers have finished"
        while not self.handler.news.is_over:
            if self.handler.end("success", reason, timeout=SHUTDOWN_SECONDS, stay=True):
                break
        self.handler.end("success", reason, timeout=SHUTDOWN_SECONDS)
        self._exit("success")

    def terminate(self) -> None:
        """Send SIGTERM to the launcher."""

        def leave() -> None:
            self._is_terminated = True
            self.handler.leave("it got SIGTERM", SHUTDOWN_SECONDS, kind="preempted")
            self._exit("SIGTERM")

        fake_time.scheduler.start(leave, self.process)

    def _exit(self, why: str) -> None:
        self.handler._runner.join(LEAVE_SECONDS)  # as the handler's hook does when Python exits
        self.exit = why
        self.freeze(math.inf)

    @property
    def is_killed(self) -> bool:
        return self.process.stopped_until == math.inf

    def freeze(self, seconds: float) -> None:
        self.process.stopped_until = max(self.process.stopped_until, time.monotonic() + seconds)

    def kill(self) -> None:
        self.freeze(math.inf)
        if hasattr(self.process, "peers"):
            self.process.peers.close(left=False)


class Job:
    def __init__(
        self, store: Store, min_nodes: int, max_nodes: int, *, declares: bool, spread: float = 0.0, **options: Any
    ) -> None:
        """``spread`` is the seconds within which the nodes start, and within which they stop their workers."""
        self.store = store
        self.min_nodes = min_nodes
        self.max_nodes = max_nodes
        self.declares = declares
        self.spread = spread
        self.options = {"lock_files": False, **options}
        self.is_work_done = False
        """Once this is set, all workers exit with 0."""
        self.nodes: list[Node] = []
        self.events: list[tuple[float, Node, Event]] = []

    def create_handler(self, node: Node) -> Any:
        backend = ModelBackend(self.store, declares=self.declares)
        handler = DynamicRendezvousHandler.from_backend(
            "job", None, backend, self.min_nodes, self.max_nodes, node.address, options=self.options
        )
        handler.observe(Observers(events=lambda event: self.events.append((time.monotonic(), node, event))))
        return handler

    def start_nodes(self, count: int) -> None:
        for _ in range(count):
            subnet, host = divmod(len(self.nodes), 200)
            node = Node(self, f"127.0.{subnet}.{host + 1}")
            self.nodes.append(node)
            fake_time.scheduler.start(functools.partial(node.run, random.uniform(0, self.spread)), node.process)

    @property
    def live_nodes(self) -> list[Node]:
        return [node for node in self.nodes if not node.is_killed]

    def is_whole(self) -> bool:
        """Whether as many nodes as possible train, each with a rank of its own."""
        world = min(len(self.live_nodes), self.max_nodes)
        places = sorted(node.place for node in self.live_nodes if node.place and not node.has_crashed)
        return places == [(rank, world) for rank in range(world)]


def await_true(condition: Callable[[], bool], limit: float) -> float | None:
    """Return the seconds until the condition holds; None if it does not within the limit."""
    began = time.monotonic()
    while not condition():
        if time.monotonic() > began + limit:
            return None
        time.sleep(0.05)
    return time.monotonic() - began
