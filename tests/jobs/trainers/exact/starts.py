"""Starts the job of one rank several times: undisturbed, and then from what its interruptions leave."""

from __future__ import annotations

import itertools
import multiprocessing
import os
import traceback
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.synchronize import Barrier
from random import Random
from types import ModuleType
from typing import NamedTuple
from unittest import mock

import torch.distributed as dist

from rdzv_core import worker
from tests.jobs.trainers.exact.configurations import Configuration
from tests.jobs.trainers.exact.devices import BACKEND
from tests.jobs.trainers.exact.results import Ending, Resume, Trial
from tests.jobs.trainers.exact.snapshots import Snapshot, Snapshots, restore

WEIGHTS = {"batch": 2, "validation": 3, "before a save": 1, "after a save": 2, "end": 12}
"""How likely a kill is at each place of a kind. A job has many batches, but only one end."""

SECONDS_AFTER_A_FAILURE = 30
"""How long a failed rank waits for the other, which may be stuck in a collective."""


class Preempted(BaseException):
    """Ends a job where its launcher would end it."""


class Place(NamedTuple):
    step: int
    kind: str
    snapshot: Snapshot

    def __str__(self) -> str:
        return f"a kill at step {self.step} ({self.kind})"


@dataclass
class Start:
    """One run of the script. The job reports each place that it reaches, and our callback asks for notices."""

    rank: int
    notice_step: int | None
    saves_at_notice: bool
    step: int = 0
    has_saved_at_notice: bool = False
    ending: Ending | None = None
    """None if the job was preempted."""
    places: list[Place] = field(default_factory=list)
    snapshots: Snapshots = field(default_factory=Snapshots)

    def reach(self, kind: str, step: int) -> None:
        self.step = step
        self.places.append(Place(step, kind, self.snapshots.take() if self.rank == 0 else []))
        if kind == "batch" and self._has_notice_come() and not self.saves_at_notice:
            raise Preempted

    def notice(self) -> worker.Notice | None:
        """Only the last rank sees the notice, so the others must learn of it from the callback."""
        is_last_rank = self.rank == int(os.getenv("WORLD_SIZE", "1")) - 1
        if is_last_rank and self._has_notice_come():
            return worker.Notice(reason="a preemption", deadline=float("inf"))
        return None

    def saved(self, *, wait: bool = False) -> None:
        self.has_saved_at_notice = True
        self.reach("after a save", self.step)
        raise Preempted

    def _has_notice_come(self) -> bool:
        return self.notice_step is not None and self.step >= self.notice_step


@dataclass
class Rank:
    """Runs in the process of one rank. All ranks make the same starts, but only rank 0 handles the folder."""

    trainer: ModuleType
    configuration: Configuration
    number: int
    barrier: Barrier
    _start_numbers: itertools.count = field(default_factory=itertools.count)

    def run_trial(self, seed: int, *, has_callbacks: bool, resumes: bool) -> Trial:
        """Run the undisturbed job. With ``resumes``, also interrupt it in five ways, and resume it each time."""
        undisturbed = self._start([], has_callbacks)
        trial = Trial((undisturbed.ending,), [])
        if not resumes or undisturbed.ending.error:
            return trial

        def resume(place: Place, interruptions: str, *, follows_save_at_notice: bool = False) -> Start:
            start = self._start(place.snapshot, has_callbacks)
            trial.resumes.append(Resume(interruptions, (start.ending,), follows_save_at_notice))
            return start

        def kill(start: Start, name: str, earlier: str = "") -> tuple[Start, str]:
            place = _choose_place(start, Random(f"{seed} {name}"))
            interruptions = f"{earlier}, then {place}" if earlier else str(place)
            return resume(place, interruptions), interruptions

        kill(undisturbed, "single kill")
        resumed, first_kill = kill(undisturbed, "first kill")
        kill(resumed, "second kill", first_kill)

        notice_step = Random(f"{seed} notice").randrange(undisturbed.ending.step)
        preempted = self._start([], has_callbacks, notice_step)
        notice = f"a notice at step {notice_step}"
        if preempted.ending and preempted.ending.error:  # a resume would hide the failure
            trial.resumes.append(Resume(notice, (preempted.ending,)))
            return trial
        if preempted.has_saved_at_notice:
            notice += " with a save"
        resumed = resume(preempted.places[-1], notice, follows_save_at_notice=preempted.has_saved_at_notice)
        kill(resumed, "kill after a notice", notice)
        return trial

    def _start(self, snapshot: Snapshot, has_callbacks: bool, notice_step: int | None = None) -> Start:
        self.barrier.wait()
        if self.number == 0:
            restore(snapshot)
        self.barrier.wait()

        # As after a real restart, the process group and its store are new.
        if self.configuration.is_distributed:
            store = dist.FileStore(f"store-{next(self._start_numbers)}")
            dist.init_process_group(BACKEND, store=store, rank=self.number, world_size=self.configuration.ranks)

        start = Start(self.number, notice_step, has_callbacks and self.configuration.saves_at_notice)
        try:
            with mock.patch.multiple(worker, notice=start.notice, saved=start.saved), suppress(Preempted):
                start.ending = self.trainer.train(self.configuration, start.reach, has_callbacks=has_callbacks)
                start.reach("end", start.ending.step)
        except Exception as error:
            traceback.print_exc()
            start.ending = Ending(start.step, error=f"{type(error).__name__}: {error}"[:300])
            start.reach("end", start.step)

        has_failed = start.ending and start.ending.error
        self.barrier.wait(SECONDS_AFTER_A_FAILURE if has_failed else None)
        _end_loader_processes()
        self.trainer.reset()
        if dist.is_initialized():
            dist.destroy_process_group()
        return start


def _end_loader_processes() -> None:
    """Otherwise persistent workers stay until the garbage collector finds their loader, which then waits for 5 s."""
    for process in multiprocessing.active_children():
        process.terminate()
        process.join()


def _choose_place(start: Start, chance: Random) -> Place:
    """Our callbacks may put off a save. Sort the places, so that the same one is chosen with and without them."""
    places = sorted(start.places, key=lambda place: (place.step, place.kind))
    [place] = chance.choices(places, [WEIGHTS[place.kind] for place in places])
    return place
