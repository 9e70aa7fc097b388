"""Strikes one long job with faults, replaces its nodes as a scheduler does, and keeps its own list of what it did.

An *episode* begins when all members train and the spare is there, and ends when that is so again. It knows which rounds
it ends, and why. Its times come from the workers' own notes.
"""

from __future__ import annotations

import os
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from itertools import pairwise
from random import Random

import psutil

from rdzv_core.backend import CoordinationBackend
from rdzv_engine.runs.present import read_view
from rdzv_launcher.proc import processes
from tests.jobs.launcher import Job, Node
from tests.jobs.queries import rdzv

MEMBERS, WORKERS = 3, 2
VETERAN = "n0"
"""This launcher is neither ended nor blamed while the storm rages, so that it shows what grows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Worker:
    """What a worker has noted in one round."""

    rank: int
    node: str
    pid: int
    restart_count: int
    steps: list[tuple[int, float]]


@dataclass(slots=True, kw_only=True)
class Truth:
    """The driver's own account."""

    faults: Counter[str] = field(default_factory=Counter)
    restarts: Counter[str] = field(default_factory=Counter)
    seconds: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    hosts: defaultdict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    episodes: list[str] = field(default_factory=list)


class Storm:
    """One job in a storm. In the context ``store_away``, no node reaches the store."""

    def __init__(
        self, job: Job, backend: CoordinationBackend, store_away: Callable[[], AbstractContextManager], lot: Random
    ) -> None:
        self.job, self._backend, self._store_away, self._lot = job, backend, store_away, lot
        self.truth = Truth()
        self.round = 1
        """The round that trains, or that the faults so far must lead to."""
        self.hosts: dict[str, str] = {}
        self.alive: list[Node] = []
        self._statuses: dict[str, int] = {}
        """How the launchers must end that were told to."""
        self._drained: set[str] = set()
        self._causes: list[tuple[str, float]] = []
        """Of this episode's restarts, each with the time of its fault."""
        self._waited = 0.0
        (job.folder / "steps").mkdir()
        (job.folder / "data").mkdir()
        self._await_calm()
        self.began = self.steps_of(1)[0][1]

    def rage(self, rounds: int) -> Iterator[None]:
        """Play episodes until the job has had so many rounds, and yield after each. Each kind comes once per cycle."""
        while True:
            for episode in self._lot.sample(EPISODES, len(EPISODES)):
                if self.round >= rounds:
                    return
                self._play(episode)
                yield

    def black_out(self) -> None:
        """Play the outages of all nodes, each with a fault after it. They end the veteran, so they come last."""
        for episode in (Storm.all_hosts_die, Storm.host_dies, Storm.all_hosts_get_sigterm, Storm.gpu_fails):
            self._play(episode)

    def _play(self, episode: Callable[[Storm], None]) -> None:
        first, self._causes, self._waited = self.round, [], 0.0
        self.truth.episodes.append(f"round {first}: {episode.__name__}")
        episode(self)
        self._await_calm()
        self._add_times(first)

    def end(self) -> int:
        """Let the job finish, and return its last step."""
        last = self.workers(self.round)[0].steps[-1][0] + 30
        (self.job.folder / "draft").write_text(str(last))
        (self.job.folder / "draft").rename(self.job.folder / "last")
        self.job.expect_to_end_well(*(node.name for node in self.alive))
        return last

    # --- looking -----------------------------------------------------------------------------------------

    def workers(self, number: int) -> list[Worker]:
        """Those that have begun in a round, by rank."""
        found = []
        for rank in range(MEMBERS * WORKERS):
            with suppress(FileNotFoundError, ValueError):
                text = (self.job.folder / "steps" / str(number) / str(rank)).read_text()
                (node, pid, count), *lines = (line.split() for line in text.split("\n")[:-1])
                steps = [(int(step), float(at)) for step, at in lines]
                found.append(Worker(rank=rank, node=node, pid=int(pid), restart_count=int(count), steps=steps))
        return found

    def steps_of(self, number: int) -> list[tuple[int, float]]:
        """The steps of a round and their times, of the worker that got furthest."""
        return max((worker.steps for worker in self.workers(number)), key=len, default=[])

    def _wait(self, condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + 120
        while not condition():
            has_more = (self.job.folder / "steps" / str(self.round + 1) / "0").exists()
            if has_more or time.monotonic() > deadline:
                fault = f"round {self.round + 1} has begun" if has_more else "the time is over"
                raise AssertionError(f"{fault} before {what}, after {self.truth.episodes[-3:]}; see {self.job.folder}")
            time.sleep(0.05)

    def _await_workers(self, steps: int) -> None:
        def are_there() -> bool:
            self._replace()
            return sum(len(worker.steps) >= steps for worker in self.workers(self.round)) == MEMBERS * WORKERS

        self._wait(are_there, f"step {steps} of round {self.round}")
        assert {worker.restart_count for worker in self.workers(self.round)} == {self.round - 1}

    def _await_calm(self) -> None:
        self._await_workers(self._lot.randint(3, 6))
        self._await_spare()

    def _await_spare(self) -> None:
        def has_spare() -> bool:
            self._replace()
            view = read_view(self._backend)
            assert view.register is not None
            staying = [r.pid for r in view.records if not view.register.exclusion_of(r.node_id, r.addr)]
            return sorted(staying) == sorted(node.process.pid for node in self.alive)

        self._wait(has_spare, "a spare")

    def _add_times(self, first: int) -> None:
        """Share the time from the last step to the next among the restarts: each lasts until the next fault."""
        if not self._causes:
            return
        resumed = self.steps_of(self.round)[0][1]
        stopped = max(at for _, at in self.steps_of(first) if at < resumed)  # a frozen worker may end its step later
        times = [stopped, *(at for _, at in self._causes[1:]), resumed]
        for (cause, _), (since, until) in zip(self._causes, pairwise(times), strict=True):
            self.truth.seconds[cause] += until - since
        self.truth.seconds[self._causes[-1][0]] -= self._waited
        self.truth.seconds["waiting"] += self._waited
        self.truth.episodes[-1] += f", {times[-1] - times[0]:.2f} s, of which {self._waited:.2f} s waiting"

    # --- the scheduler -----------------------------------------------------------------------------------

    def _replace(self) -> None:
        for node in [node for node in self.alive if node.process.poll() is not None]:
            self.alive.remove(node)
            status, host = node.process.returncode, self.hosts[node.name]
            if node.name not in self._statuses:  # drained for its failures
                assert status == 69, node.log()
                assert self.truth.hosts[host]["failure"] + self.truth.hosts[host]["hang"] >= 3, node.log()
                self._drained.add(host)
            assert status == self._statuses.get(node.name, 69), node.log()
        while len(self.alive) <= MEMBERS:
            self._start()

    def _start(self) -> Node:
        taken, name = self._drained.union(self.hosts[node.name] for node in self.alive), f"n{len(self.hosts)}"
        self.job.local_addr = next(host for n in range(1, 255) if (host := f"127.0.0.{n}") not in taken)
        self.hosts[name] = self.job.local_addr
        self.alive.append(self.job.start(name))
        return self.alive[-1]

    # --- single faults -----------------------------------------------------------------------------------

    def _members(self, count: int = 1, *, also_veteran: bool = False) -> list[Node]:
        names = sorted({worker.node for worker in self.workers(self.round) if also_veteran or worker.node != VETERAN})
        return [self.job.nodes[name] for name in self._lot.sample(names, count)]

    def _worker_of(self, node: Node) -> Worker:
        return self._lot.choice([worker for worker in self.workers(self.round) if worker.node == node.name])

    def _signal(self, node: Node, number: int) -> None:
        """Send it to all processes of a host."""
        for process in [launcher := psutil.Process(node.process.pid), *launcher.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def _kill(self, node: Node) -> None:
        self._signal(node, signal.SIGKILL)
        self._statuses[node.name] = -signal.SIGKILL

    def _order(self, name: str, *, ahead: int = 0) -> None:
        (folder := self.job.folder / "steps" / str(self.round + ahead)).mkdir(exist_ok=True)
        (folder / name).touch()

    def _count(self, cause: str, *nodes: Node) -> None:
        self.truth.faults[cause] += len(nodes) or 1
        for node in nodes:
            self.truth.hosts[self.hosts[node.name]][cause] += 1

    def _restarts(self, cause: str) -> None:
        self.truth.restarts[cause] += 1
        self._causes.append((cause, time.monotonic()))
        self.round += 1

    def _rdzv(self, command: str, *words: str) -> None:
        rdzv(self.job.endpoint, self.job.backend, command, self.job.run_id, *words, "--yes")

    def _await_failure(self) -> None:
        def is_known() -> bool:
            view = read_view(self._backend)
            return (
                any(record.report_on(self.round).failure_text for record in view.records) and view.register.must_restart
            )

        self._wait(is_known, "the failure")

    # --- episodes ----------------------------------------------------------------------------------------

    def host_dies(self) -> None:
        (node,) = self._members()
        self._kill(node)
        self._count("loss", node)
        self._restarts("loss")

    def launcher_dies(self) -> None:
        """Its guard ends its workers."""
        (node,) = self._members()
        orphans = psutil.Process(node.process.pid).children(recursive=True)
        node.signal(signal.SIGKILL)
        self._statuses[node.name] = -signal.SIGKILL
        self._count("loss", node)
        self._restarts("loss")
        self._await_workers(1)
        self._wait(lambda: not any(processes.is_alive(orphan.pid) for orphan in orphans), "the end of its workers")

    def host_freezes(self) -> None:
        """It wakes when the job has gone on without it, and becomes the spare."""
        (node,) = self._members(also_veteran=True)
        self._signal(node, signal.SIGSTOP)
        self._count("loss", node)
        self._restarts("loss")
        self._await_workers(1)
        self._signal(node, signal.SIGCONT)
        self._wait(lambda: not psutil.Process(node.process.pid).children(), "the end of the frozen workers")

    def spare_dies(self) -> None:
        members = {worker.node for worker in self.workers(self.round)}
        for node in [node for node in self.alive if node.name not in (*members, VETERAN)]:
            self._kill(node)
            node.process.wait(60)

    def worker_is_killed(self) -> None:
        (node,) = self._members()
        os.kill(self._worker_of(node).pid, signal.SIGKILL)
        self._count("failure", node)
        self._restarts("failure")

    def gpu_fails(self) -> None:
        (node,) = self._members()
        self._order(f"raise-{self._worker_of(node).rank}")
        self._count("failure", node)
        self._restarts("failure")

    def worker_hangs(self) -> None:
        (node,) = self._members()
        self._order(f"hang-{self._worker_of(node).rank}")
        self._count("hang", node)
        self._restarts("hang")

    def launcher_gets_sigterm(self) -> None:
        (node,) = self._members()
        node.signal(signal.SIGTERM)
        self._statuses[node.name] = 143
        self._count("notice", node)
        self._restarts("notice")

    def owner_restarts(self) -> None:
        self._rdzv("restart")
        self._restarts("other")

    def owner_drains(self) -> None:
        (node,) = self._members()
        self._statuses[node.name] = 69
        self._rdzv("drain", self.hosts[node.name])
        self._restarts("other")
        node.process.wait(60)
        self._rdzv("drain", self.hosts[node.name], "--undo")

    def data_is_away(self) -> None:
        """All workers fail, and so do the checks of all members."""
        members = self._members(MEMBERS, also_veteran=True)
        said = [node.log().count("Most hosts fail") for node in members]
        (self.job.folder / "data").rmdir()
        self._count("failure")
        self._restarts("failure")
        self._wait(lambda: all(n.log().count("Most hosts fail") > c for n, c in zip(members, said, strict=True)), "it")
        (self.job.folder / "data").mkdir()

    # --- episodes of overlapping faults ------------------------------------------------------------------

    def two_hosts_die(self) -> None:
        """The spare is not enough, and the scheduler takes its time."""
        nodes = self._members(2)
        for node in nodes:
            self._kill(node)
        self._count("loss", *nodes)
        self._restarts("loss")
        self._wait(
            lambda: len((view := read_view(self._backend)).records) < MEMBERS and view.register.announced_lost_count,
            "the loss",
        )
        since = time.monotonic()  # until now, more spares would not have helped
        self.job.let_pass(4.0)
        self._replace()
        self._wait(lambda: any("joins run" in node.log() for node in self.alive[-2:]), "a replacement")
        self._waited = time.monotonic() - since

    def two_hosts_get_sigterm(self) -> None:
        """All their processes get it. The scheduler replaces one of them in time."""
        nodes = self._members(2)
        self._order("slow-save")
        for node in nodes:
            self._signal(node, signal.SIGTERM)
            self._statuses[node.name] = 143
        replacement = self._start()
        self._wait(lambda: "spare" in replacement.log(), "a replacement")
        (self.job.folder / "steps" / str(self.round) / "slow-save").unlink()
        self._count("notice", *nodes)
        self._restarts("notice")

    def host_dies_in_its_notice(self) -> None:
        (node,) = self._members()
        here = self.job.folder / "steps" / str(self.round)
        self._order("slow-save")
        self._signal(node, signal.SIGTERM)
        self._wait(lambda: (here / "saves").exists() and read_view(self._backend).register.notice, "the save")
        self.job.let_pass(0.5)
        self._kill(node)
        (here / "slow-save").unlink()
        self._count("notice", node)
        self._restarts("notice")

    def host_dies_beside_a_failure(self) -> None:
        failing, dying = self._members(2)
        self._order(f"raise-{self._worker_of(failing).rank}")
        self._await_failure()
        self._kill(dying)
        self._count("failure", failing)
        self._count("loss", dying)
        self._restarts("loss")

    def host_dies_while_workers_start(self) -> None:
        self._order("hold", ahead=1)
        self._lot.choice([self.owner_restarts, self.worker_is_killed])()
        self._await_workers(0)
        self._await_spare()
        self.host_dies()

    def gpu_fails_before_the_first_step(self) -> None:
        """The second failure is followed by a pause, unless a drain comes between."""
        self._order("hold", ahead=1)
        self.gpu_fails()
        self._await_workers(0)
        self._await_spare()
        self.gpu_fails()
        (self.job.folder / "steps" / str(self.round - 1) / "hold").unlink()

    def worker_is_killed_while_the_store_is_away(self) -> None:
        with self._store_away():
            self.worker_is_killed()
            self.job.let_pass(1.5)

    # --- outages of all nodes ----------------------------------------------------------------------------

    def all_hosts_die(self) -> None:
        self._requeue(signal.SIGKILL, -signal.SIGKILL)

    def all_hosts_get_sigterm(self) -> None:
        self._requeue(signal.SIGTERM, 143)

    def _requeue(self, number: int, status: int) -> None:
        self.job.let_pass(3.0)
        for node in self.alive:
            self._signal(node, number)
            self._statuses[node.name] = status
        for node in self.alive:
            node.process.wait(60)
        self._count("outage")
        self._restarts("outage")
        self.job.let_pass(20.0)


EPISODES = (
    Storm.host_dies,
    Storm.launcher_dies,
    Storm.host_freezes,
    Storm.spare_dies,
    Storm.worker_is_killed,
    Storm.gpu_fails,
    Storm.worker_hangs,
    Storm.launcher_gets_sigterm,
    Storm.owner_restarts,
    Storm.owner_drains,
    Storm.data_is_away,
    Storm.two_hosts_die,
    Storm.two_hosts_get_sigterm,
    Storm.host_dies_in_its_notice,
    Storm.host_dies_beside_a_failure,
    Storm.host_dies_while_workers_start,
    Storm.gpu_fails_before_the_first_step,
    Storm.worker_is_killed_while_the_store_is_away,
)
