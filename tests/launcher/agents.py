"""torch's own agent under our supervisor, in a thread of the test, with small real workers and a store in memory.

Such a job takes a fraction of a second. It lacks only what needs a process of its own: signals, and exit statuses.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest import mock

from rdzv_testing.suite import Waiting, eventually
from torch.distributed.elastic.agent.server import WorkerSpec
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, Std
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

from rdzv_core.api import Observers
from rdzv_launcher.handler import TorchrunHandler
from rdzv_launcher.launch.override import Override
from rdzv_launcher.log import log_of
from tests.engine.runtime.handlers import SOON, HandlerCluster, HandlerNode
from tests.launcher.parts import hash_stores

HEAD = """
import atexit, os, signal, sys, time
os.chdir(sys.argv[1])
rank, number = int(os.environ["RANK"]), int(os.environ["RDZV_ROUND"])

def say(word):
    open(word, "w").close()

def wait_for(word):
    while not os.path.exists(word):
        time.sleep(0.01)
"""
"""Comes before each program. ``number`` is that of the round. A *word* is a file in the job's folder."""


class Agent(LocalElasticAgent):
    """Remembers its workers of all rounds, because torch leaves the log files of those open that end by themselves."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.started: list[Any] = []

    def _start_workers(self, worker_group: Any) -> Any:
        ids = super()._start_workers(worker_group)
        self.started += self._pcontext.subprocess_handlers.values()
        return ids


class Launcher:
    """Does what torch's ``launch_agent()`` does, in a thread."""

    def __init__(self, node: HandlerNode, agent: Agent) -> None:
        self.node = node
        self.handler = node.handler
        self.agent = agent
        self._running = Waiting(self._run)

    def _run(self) -> Any:
        try:
            result = self.agent.run()
            if result is not None and result.is_failed():
                raise ChildFailedError("train.py", result.failures)
            return result
        finally:
            self.agent.get_worker_group().spec.rdzv_handler.shutdown()

    def result(self) -> Any:
        """Wait for the end. Return the agent's ``RunResult``, which is None after a graceful exit, or raise."""
        return self._running.result(within=SOON)

    def end(self) -> None:
        """Interrupt the agent, wait for its end, and close its workers' files."""

        def interrupt_and_check() -> bool:
            has_ended = not self._running.blocks(0)

            # Repeat this at each check, because the agent may just be joining, or starting further workers.
            self.handler.abandon()
            for worker in self.agent.started:
                worker.proc.kill()
            return has_ended

        # No signal reaches the agent's thread, so raise from a call that the supervisor makes in each turn.
        with mock.patch.object(self.handler, "num_nodes_waiting", side_effect=SystemExit("the test is over")):
            eventually("the end of the agent", interrupt_and_check, within=SOON)

        for worker in self.agent.started:
            worker.proc.wait()
            if worker._stderr is not None:  # a job may have no log files
                worker._stderr.close()


class Agents:
    """The launchers of one job. They share this process's variables, so only one may have workers with our API."""

    def __init__(self, cluster: HandlerCluster, folder: Path) -> None:
        self.cluster = cluster
        self.folder = folder
        self.stores = hash_stores()
        self._ends = ExitStack()

    def start(
        self,
        program: str,
        nodes: tuple[int, int] = (1, 1),
        *,
        workers: int = 1,
        restarts: int = 0,
        override: Override | None = None,
        logs: DefaultLogsSpecs | None = None,
        **options: Any,
    ) -> Launcher:
        """Start a launcher. By default, its workers' stderr goes to files in the job's folder."""
        node = self.cluster.node(*nodes, stores=self.stores, **{"kill_timeout": 60.0, **options})
        node.handler.observe(Observers(events=log_of(node.handler)))

        flags = () if "rdzv_core" in program else ("-S",)  # that saves most of the start
        spec = WorkerSpec(
            role="default",
            local_world_size=workers,
            entrypoint=sys.executable,
            args=(*flags, "-c", HEAD + program, str(self.folder)),
            rdzv_handler=TorchrunHandler(node.handler, "memory", override=override),
            max_restarts=restarts,
            monitor_interval=0.02,
        )
        agent = Agent(spec, logs or DefaultLogsSpecs(str(self.folder / "logs"), redirects=Std.ERR))
        launcher = Launcher(node, agent)
        self._ends.callback(launcher.end)
        return launcher

    def say(self, word: str) -> None:
        (self.folder / word).touch()

    def has_said(self, word: str) -> bool:
        return (self.folder / word).exists()

    def wait_for(self, *words: str) -> None:
        self.cluster.until(f"the words {words}", lambda: all(map(self.has_said, words)))

    def end(self) -> None:
        """End all launchers. An agent that outlived its test would change the process during a later test."""
        self._ends.close()
