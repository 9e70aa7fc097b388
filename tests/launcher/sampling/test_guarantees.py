"""The guarantees of docs/hangs.md, for drawn signs and process trees. Only ``/proc`` and the samples are made up."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest

from rdzv_engine.machine.faults.causes import stall_cause
from rdzv_engine.machine.faults.hangs import find_delay
from rdzv_engine.node.follower.workers import _storable_standstill
from rdzv_launcher.proc import processes, sources
from rdzv_launcher.proc.activity import Thread
from rdzv_launcher.proc.processes import Stat
from rdzv_launcher.proc.sources import Source
from rdzv_launcher.proc.traffic import Connections
from rdzv_launcher.sampling import sampler
from rdzv_launcher.watchers.hangs import Hangs
from rdzv_launcher.watchers.interface import NodeSnapshot
from rdzv_launcher.worker.board import Slot
from rdzv_launcher.worker.notes import Note
from rdzv_launcher.worker.samples import Awaited, Gap, Sample, Stage
from tests.engine.machine.reports import members
from tests.launcher.scenes import begun, unsaid

TIMEOUT, LIMIT, LOOK = 30, 80, 10
OPTIONS = {"hang_timeout": TIMEOUT, "stall_timeout": LIMIT, "exit_timeout": 20}
UNSEEN = ("no sample", "no counters", "exec", "wrapper", "wrapper with torch")
SEEDS = range(150)


class RandomWorker:
    """A program, perhaps below a shell, with any descendants. ``unseen`` is why its counts cannot be read."""

    def __init__(self, job: RandomJob, rank: int, *, moves: bool, unseen: str) -> None:
        self._job = job
        self._moves = moves
        self._unseen = unseen
        rng = job.rng

        first = job.start(0, rng.choice(["sh", "python"]))
        self._pid = first if job.stats[first].name == "python" else job.start(first, "python")
        stage = Stage.JOINED if moves else rng.choice([Stage.HAS_TORCH, Stage.JOINED])
        self._stage = {"wrapper": Stage.STARTED, "wrapper with torch": Stage.HAS_TORCH}.get(unseen, stage)
        self._start_descendants()

        if not moves:
            job.stats[self._pid] = job.stats[self._pid]._replace(state=rng.choice("SSRDT"))
        self._is_mute = unseen == "exec" or (not moves and rng.random() < 0.3)
        self._has_recorder = self._stage is not Stage.JOINED or rng.random() < 0.9

        self._sample: Sample | None = None
        memory = SimpleNamespace(
            slots=lambda _: (Slot(), Note()), read_sample=self._read, was_dropped_by=lambda _: unseen == "exec"
        )
        self.sampler = sampler.WorkerSampler(rank, first, memory, OPTIONS)

    def _start_descendants(self) -> None:
        rng = self._job.rng
        names = ["python", "sh"]
        if self._stage is Stage.JOINED:
            names.append("python that trains")

        tree = [self._pid]
        for _ in range(rng.randrange(4)):
            tree.append(self._job.start(rng.choice(tree), rng.choice(names), is_fork=rng.random() < 0.5))

        if "wrapper" in self._unseen:  # the real program is one of them
            self._job.start(rng.choice(tree), "python" if self._unseen == "wrapper" else "python that trains")

    def _read(self, _: int) -> Sample | None:
        if self._unseen == "no sample" or (self._is_mute and self._sample):
            return self._sample

        rng = self._job.rng
        now = self._job.now
        counted = now if self._moves and not self._unseen else 1
        counts = {"0g": counted + self._pid % 2} if self._stage is Stage.JOINED else {}
        awaited = [Awaited.UNKNOWN, Awaited.TASK] if self._unseen else list(Awaited)
        self._sample = Sample(
            *(self._pid, now, counted, now if rng.random() < self._job.noise else 1, counts),
            pending=[*counts][: rng.randrange(2)],
            is_readable=self._unseen != "no counters" and self._has_recorder,
            gaps=[Gap.SEQUENCE_NUMBERS] if self._unseen == "no counters" else [],
            stage=self._stage,
            awaited=rng.choice(awaited),
        )
        return self._sample


class RandomJob:
    """Two to four workers on one or two nodes. If it ``moves``, one worker does, whether that can be seen or not."""

    def __init__(self, seed: int, patch: pytest.MonkeyPatch, *, moves: bool, is_readable: bool) -> None:
        self.rng = Random(seed)
        self.stats: dict[int, Stat] = {}
        self.now = 1
        self.noise = self.rng.choice([0, 0, 0.1, 1])  # how likely a sign of work is that means nothing
        self._fake_proc(patch)

        # Why a worker's counts cannot be read. Most workers draw "", which means that they can.
        reasons = [""] * 10
        if not is_readable:
            reasons += UNSEEN

        worker_count = self.rng.randint(2, 4)
        node_count = self.rng.randint(1, 2)
        samplers = []
        for rank in range(worker_count):
            worker = RandomWorker(self, rank, moves=moves and rank == 0, unseen=self.rng.choice(reasons))
            samplers.append(worker.sampler)

        self._nodes = [(begun(Hangs, **OPTIONS), samplers[node::node_count], {}) for node in range(node_count)]
        """For each node: its watcher, the samplers of its workers, and its report to the leader."""

    def _fake_proc(self, patch: pytest.MonkeyPatch) -> None:
        """Let the launcher read ``self.stats`` instead of ``/proc``. Some of its other sources may be missing."""
        stats = self.stats
        missing = tuple(source for source in Source if source is not Source.PROC and self.rng.random() < 0.1)
        patch.setattr(sources, "missing", lambda: missing)
        patch.setattr(Connections, "by_name", lambda _: {})
        patch.setattr(processes, "stat", stats.get)
        patch.setattr(processes, "read", lambda _: b"")
        patch.setattr(processes, "list_numbers", lambda _: [])
        patch.setattr(processes, "find_children", lambda: lambda pid: [n for n in stats if stats[n].parent == pid])
        patch.setattr(processes, "is_python", lambda pid: "python" in stats[pid].name)
        patch.setattr(processes, "has_training_threads", lambda pid: "trains" in stats[pid].name)
        patch.setattr(sampler, "read_threads", lambda pids: {pid: self._thread(pid) for pid in pids})

    def start(self, parent: int, name: str, *, is_fork: bool = False) -> int:
        pid = 2**23 + len(self.stats)
        session = self.stats[parent].session if parent else pid
        self.stats[pid] = Stat(name, "S", parent, session, session, 0, 0, 1, 0, is_fork)
        return pid

    def _thread(self, pid: int) -> Thread:
        uses = {use: self.rng.randrange(10**8) for use in Thread._fields[5:] if self.rng.random() < self.noise}
        return Thread(pid, age=self.now, **uses)

    def verdict_at(self, end: int) -> str:
        """Return what the leader says at that time, unless it has restarted the job before."""
        for self.now in range(1, end + 2, LOOK):
            for watcher, workers, report in self._nodes:
                for worker in workers:
                    worker.look(self.now, Connections())
                for news in unsaid(
                    watcher.look(NodeSnapshot(now=self.now, signs_by_rank={w.rank: w.signs for w in workers}))
                ):
                    report["standstill"] = news.standstill and _storable_standstill(news.standstill)
            records = members(report for *_, report in self._nodes)
            if stall_cause(records, 1):
                return "restart"
        return "delay" if (delay := find_delay(records, 1)) and delay.is_job_still else "nothing"


@pytest.mark.parametrize(
    ("moves", "is_readable", "seconds", "verdicts"),
    [
        pytest.param(False, False, TIMEOUT, {"delay", "restart"}, id="a job that does not move is reported"),
        pytest.param(False, True, LIMIT, {"restart"}, id="it ends if its counts can be read"),
        pytest.param(True, False, LIMIT + TIMEOUT, {"nothing", "delay"}, id="a job that moves never restarts"),
    ],
)
def test_hang_verdicts_follow_the_documented_guarantees_for_random_workers(moves, is_readable, seconds, verdicts):
    seeds = {}
    for seed in SEEDS:
        with pytest.MonkeyPatch.context() as patch:
            seeds.setdefault(RandomJob(seed, patch, moves=moves, is_readable=is_readable).verdict_at(seconds), seed)
    assert seeds.keys() == verdicts, f"the first seed of each verdict: {seeds}"
