"""Shows the signs of a launcher's workers to the watchers, and carries out what these ask for."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping

from rdzv_core.api import Observers
from rdzv_core.events import Event
from rdzv_engine.for_launcher import DynamicRendezvousHandler, Place
from rdzv_launcher import watchers
from rdzv_launcher.proc import processes, sources, stacks
from rdzv_launcher.proc.traffic import Connections
from rdzv_launcher.rules.signs import NEVER
from rdzv_launcher.sampling.memory import SharedMemory
from rdzv_launcher.sampling.sampler import WorkerSampler
from rdzv_launcher.watchers import places
from rdzv_launcher.watchers.interface import Action, Emit, Round, Say, Scene, Watcher
from rdzv_launcher.worker.board import Notice
from rdzv_launcher.worker.samples import Awaited

logger = logging.getLogger("rdzv_core.torchrun")

SUSPENDED_SECONDS = 5.0
"""If a check comes so much too late, the whole job was suspended, and its workers have not stalled."""

CALM_SECONDS, CALM_INTERVAL = 2.0, 1.0
"""Seconds without a change after which a job without timeouts is calm, and between two looks at such a job."""


def create_watchers(handler: DynamicRendezvousHandler) -> list[Watcher]:
    """Return the watchers of a launcher. From now on, they hear its events."""
    created = [kind(handler.options) for kind in watchers.BUILT_IN]

    def tell(event: Event) -> None:
        for watcher in created:
            watcher.hear(event)

    handler.observe(Observers(events=tell))
    return created


def carry_out(actions: Iterable[Action], handler: DynamicRendezvousHandler, memory: SharedMemory | None = None) -> None:
    """Do what a watcher has asked for."""
    for action in actions:
        if isinstance(action, Say):
            logger.log(action.level, "%s", action.text)
        elif isinstance(action, Emit):
            handler.report_event(action.kind, **action.facts)
        elif not isinstance(action, Notice):
            handler.report_workers(action)
        elif memory is not None:
            memory.post(action)


class Monitor:
    """Watches the workers of one round. Create it before they start, and call :meth:`begin` when they have.

    ``run_id`` is the one that torch gives to the workers.
    """

    def __init__(
        self, handler: DynamicRendezvousHandler, watching: Iterable[Watcher], run_id: str, workers: int
    ) -> None:
        self._handler, self._watchers = handler, watching
        self.memory = SharedMemory(run_id, workers, handler.options)
        self.samplers: dict[int, WorkerSampler] = {}
        """By rank in the job."""
        self._round: Round | None = None
        self._checked_at = self._timers_reset = self._changed_at = self._shown_at = NEVER
        self._has_timeout = bool(handler.options["hang_timeout"] or handler.options["stall_timeout"])
        self._busy = processes.read_own_busy_time()
        self._seen: object = None
        self._has_explained = False

    def begin(self, this: Round, pids: Mapping[int, int]) -> None:
        """The workers have started, with these processes by rank."""
        self._round, self._checked_at, options = this, this.began, self._handler.options
        self.samplers = {rank: WorkerSampler(rank, pid, self.memory, options) for rank, pid in pids.items()}
        for watcher in self._watchers:
            self._carry_out(watcher.begin(this))

    def check(self, now: float) -> None:
        """Look at the workers. Call it regularly until they are stopped."""
        if self._round is None:
            return
        was_suspended = self._has_timeout and self._was_suspended(self._round, now)
        if self._handler.notice or was_suspended:
            self._timers_reset = now
        self._checked_at = now
        if self._is_calm(now) and now < self._shown_at + CALM_INTERVAL:
            return
        self._shown_at = now
        scene = self._look(self._round, now)
        for watcher in self._watchers:
            self._carry_out(watcher.look(scene))

    def find_exits(self, now: float) -> None:
        """For workers whose exit status only the agent knows: note those whose process has gone."""
        if sources.Source.PROC in sources.missing():
            return
        for sampler in self.samplers.values():
            if sampler.family.first and not processes.is_alive(sampler.family.first):
                sampler.note_exit(now)

    def explain(self, now: float) -> None:
        """If the workers have stalled, report where they are. Call it before any launcher stops its workers."""
        if self._round is None or self._has_explained:
            return
        scene = self._look(self._round, now)
        if not scene.at_work or not any(watcher.needs_stacks(scene) for watcher in self._watchers):
            return
        scene = self._look(self._round, now, closely=True)
        self._has_explained = True
        found = stacks.collect({rank: self.samplers[rank].program for rank in scene.at_work})
        found = {rank: text or scene.workers[rank].stack for rank, text in found.items()}
        where = self._find_places(found)
        for watcher in self._watchers if found else ():
            self._carry_out(watcher.explain(scene, where))
        for rank, text in found.items():
            if text:
                logger.warning("The stacks of rank %d:\n%s", rank, places.for_reading(text))
            else:
                why = scene.workers[rank].state or "does its program import rdzv_core.worker?"
                logger.warning("Rank %d gave no stack (%s).", rank, why)

    def end(self, now: float) -> None:
        """The round is over for this node."""
        this, self._round = self._round, None
        if this is not None:
            scene = self._look(this, now)
            for watcher in self._watchers:
                self._carry_out(watcher.end(scene))
        self.memory.close()

    def _was_suspended(self, this: Round, now: float) -> bool:
        """Whether this check comes much too late, and the launcher's own work does not explain that."""
        busy_before, self._busy = self._busy, processes.read_own_busy_time()
        idle = now - self._checked_at - (self._busy - busy_before)
        return idle > this.check_interval + SUSPENDED_SECONDS

    def _is_calm(self, now: float) -> bool:
        """Whether the watchers have seen the same scene for a while, and wait for no time."""
        if self._has_timeout or self._handler.notice:
            self._seen = None
            return False
        signs = [sampler.signs for sampler in self.samplers.values()]
        seen = self.memory.copy_slots(), self.memory.read_warning(), self._handler.news.restart, signs
        if seen != self._seen:
            self._changed_at = now
        self._seen = seen
        return now >= self._changed_at + CALM_SECONDS

    def _look(self, this: Round, now: float, *, closely: bool = False) -> Scene:
        connections = Connections()
        news = self._handler.news  # first: a hard notice may replace a soft one meanwhile
        notice = self._handler.notice
        for sampler in self.samplers.values():
            sampler.look(now, connections, closely=closely)
            if news.has_soft_notice:
                sampler.watch_saves(now, connections)
        return Scene(
            now=now,
            workers={rank: sampler.signs for rank, sampler in self.samplers.items()},
            round=this,
            timers_reset=self._timers_reset,
            notice=notice and Notice(notice.reason, notice.deadline),
            has_soft_notice=news.has_soft_notice,
            restart=news.restart,
            resume_warning=self.memory.read_warning(),
        )

    def _carry_out(self, actions: Iterable[Action]) -> None:
        carry_out(actions, self._handler, self.memory)

    def _find_places(self, found: Mapping[int, str]) -> dict[int, Place]:
        innermost = {rank: frames[0] for rank, text in found.items() if (frames := places.main_thread(text))}
        sources = stacks.read_lines({(frame.file, frame.line) for frame in innermost.values()})
        where = {rank: Place(rank=rank) for rank in found}
        for rank, frame in innermost.items():
            loads = self.samplers[rank].signs.awaited is Awaited.LOADER
            text = places.describe_place(found[rank], loads=loads, loader=self._find_fetch(rank) if loads else "")
            where[rank] = Place(rank=rank, where=text, waits=places.may_wait(frame, sources.get(frame[:2])))
        return where

    def _find_fetch(self, rank: int) -> str:
        """Say where the process of a worker's DataLoader is that has not delivered its batch."""
        sampler = self.samplers[rank]
        sampler.family.look()
        forks = [pid for pid, stat in sampler.family.members.items() if stat.parent == sampler.program]
        for text in stacks.collect_of_forks(sampler.program, forks):
            if where := places.describe_fetch(text):
                logger.warning("The stacks of a DataLoader's process of rank %d:\n%s", rank, places.for_reading(text))
                return where
        return ""
