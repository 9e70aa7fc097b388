"""The nodes of one job, each on its host: torchrun launchers, or programs that use only a handler."""

from __future__ import annotations

import json
import os
import random
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.chaos.checker import Disturbance, Observations, Result
from tests.chaos.stores import PLACES, Store
from tests.jobs.launcher import TTL, Job, Node
from tests.jobs.queries import work_in_one_round

PROGRAM = Path(__file__).with_name("node.py")
RESULTS = "results.jsonl"
TAIL_BYTES = 1000


class Cluster:
    """Nodes that are torchrun launchers. ``lot`` draws all that is random about their faults."""

    def __init__(self, job: Job, store: Store, lot: random.Random, size: int) -> None:
        self.job = job
        self.store = store
        self.lot = lot
        self.places = range(size)
        self.nodes: dict[int, Node] = {}
        """By place: the nodes that no fault has ended."""
        self.place_of: dict[str, int] = {}
        self.disturbances: list[Disturbance] = []

    def fill(self) -> None:
        """Start a node at each place that has none."""
        for place in self.places:
            if place not in self.nodes:
                self.start(place)

    def start(self, place: int) -> None:
        host = self.store.host_of(place)
        name = f"{host.name}-{len(self.job.nodes)}"
        temporary = self.job.folder / f"tmp-{host.name}"  # hosts do not see each other's lock files
        temporary.mkdir(exist_ok=True)

        self.job.endpoint = self.store.endpoint(place)
        self.job.local_addr = host.address
        self.place_of[name] = place
        self.nodes[place] = self._launch(name, {**host.environment, "TMPDIR": str(temporary)})

    def wait_until_whole(self) -> float:
        """Check ``progress`` and ``survival``: a full round forms, and no node gives up. Return the seconds."""
        began = time.monotonic()

        def is_whole() -> bool:
            self._check_survival()
            return self._has_full_round(since=began)

        self.job.wait(is_whole, f"progress: a full round after\n{self.last_faults()}", fixed=True)
        return time.monotonic() - began

    def last_faults(self) -> str:
        return "\n".join(map(str, self.disturbances[-10:]))

    def _check_survival(self) -> None:
        for place, node in self.nodes.items():
            if node.process.poll() is None:
                continue

            # At a node's start, a missing mount counts as a mistake in the endpoint.
            began_unmounted = not node.progress() and "Create it, or mount it" in node.log()
            assert began_unmounted, f"survival: {node.name} has ended after\n{self.last_faults()}\n{node.log()[-5000:]}"
            self.start(place)

    def _launch(self, name: str, environment: dict[str, str]) -> Node:
        return self.job.start(name, **environment)

    def _has_full_round(self, since: float) -> bool:
        nodes = list(self.nodes.values())
        return work_in_one_round(nodes) and all(node.progress()[-1]["at"] > since for node in nodes)


class ProgramCluster(Cluster):
    """Five nodes that run ``node.py``, perhaps with a planted ``bug``."""

    def __init__(self, job: Job, store: Store, lot: random.Random, bug: str = "") -> None:
        super().__init__(job, store, lot, len(PLACES))
        self.min_nodes, self.max_nodes = map(int, job.nnodes.split(":"))
        self.bug = bug

    def rounds_at_work(self, since: float) -> list[int]:
        """Return for each round how many nodes work in it. Empty if a member has not confirmed that ``since`` then."""
        rounds: Counter[tuple] = Counter()
        for node in self.nodes.values():
            line = _last_line(node.folder / RESULTS)
            if line is None or line["event"] == "stopped":
                continue
            if line["event"] == "stops" or line["at"] <= since:
                return []

            result = line["result"]
            rounds[result["round"], result["master_addr"], result["master_port"]] += 1
        return sorted(rounds.values())

    def observations(self) -> Observations:
        return Observations(
            results=[result for node in self.job.nodes.values() for result in self._results_of(node)],
            disturbances=self.disturbances,
            min_nodes=self.min_nodes,
            max_nodes=self.max_nodes,
            all_nodes=len(self.places),
        )

    @contextmanager
    def noting_stalls(self) -> Iterator[None]:
        """Count it as a fault if this machine stands still: nodes and servers then miss their keep-alives."""
        is_over = threading.Event()

        def watch() -> None:
            last = time.monotonic()
            while not is_over.wait(0.1):
                self.job.folder.touch()  # the disk may stall too
                now = time.monotonic()
                if now - last > TTL / 3:
                    stall = Disturbance(name="machine_stalls", began=last, ended=now, places=PLACES)
                    stall.loses_data = self.store.can_fork
                    self.disturbances.append(stall)
                last = now

        thread = threading.Thread(target=watch)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()

    def _results_of(self, node: Node) -> Iterator[Result]:
        place = self.place_of[node.name]
        address = self.store.host_of(place).address
        last_lines = {line["result"]["began"]: line for line in node.progress()}
        for line in last_lines.values():
            yield Result(node=node.name, place=place, address=address, ended=line["at"], **line["result"])

    def _launch(self, name: str, environment: dict[str, str]) -> Node:
        job = self.job
        folder = job.folder / name
        folder.mkdir()
        (folder / RESULTS).touch()

        parameters = {
            "backend": job.backend.removeprefix("rdzv-"),  # only torchrun needs the prefix
            "endpoint": job.endpoint,
            "run_id": job.run_id,
            "local_addr": job.local_addr,
            "min_nodes": self.min_nodes,
            "max_nodes": self.max_nodes,
            **job.conf,
        }
        arguments = [str(folder / RESULTS), json.dumps(parameters), self.bug]
        process = job.fork_server.start(arguments, {**os.environ, **environment}, folder / "log", PROGRAM)
        job.nodes[name] = Node(name=name, folder=folder, process=process)
        return job.nodes[name]

    def _has_full_round(self, since: float) -> bool:
        return self.rounds_at_work(since) == [self.max_nodes]


def _last_line(path: Path) -> dict | None:
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - TAIL_BYTES))
        *lines, _unfinished = file.read().split(b"\n")
    return json.loads(lines[-1]) if lines else None
