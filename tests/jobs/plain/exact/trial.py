"""Runs the jobs of one seed: without our lines, undisturbed, and disturbed."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from rdzv_core.worker.checkpoints import find_latest
from tests.jobs.plain.exact.configurations import Configuration
from tests.jobs.plain.exact.forks import JobFailedError, start_job
from tests.jobs.plain.exact.plans import draw_disturbances
from tests.jobs.plain.exact.records import Disturbance, Start
from tests.jobs.plain.exact.verdicts import Totals, check_resume, check_saves, list_differences

NEWEST_COUNT = 3
"""A job keeps two checkpoints. One that omits ``finish()`` may leave a third."""


def find_saved_step(folder: Path) -> int:
    latest = find_latest(folder) if folder.exists() else None
    return _read_step(latest) if latest else 0


def list_complete_steps(folder: Path, ranks: int) -> list[int]:
    """Return the steps of the checkpoints that have the marks of all ranks, oldest first."""
    complete = [each for each in folder.glob("step-*") if len(list(each.glob("ranks-done/*"))) == ranks]
    return sorted(map(_read_step, complete))


def _read_step(checkpoint: Path) -> int:
    return int(checkpoint.name.split("-")[1])


class Trial:
    def __init__(self, seed: int, configuration: Configuration, home: Path, totals: Totals) -> None:
        self.seed = seed
        self.configuration = configuration
        self.home = home
        self.totals = totals
        self.story: list[str] = []
        """What each start was meant to do. It explains the findings."""

    def run(self) -> Iterator[str]:
        """Yield a line for each finding."""
        try:
            yield from self._judge()
        except JobFailedError as error:
            yield f"FAILS: {error}"

    def _judge(self) -> Iterator[str]:
        self.story.append("without our lines")
        plain = start_job(self.configuration, None)

        self.story.append("undisturbed")
        undisturbed = start_job(self.configuration, self.home / "undisturbed")
        if differences := list_differences(undisturbed, plain):
            yield f"CHANGED by our lines: {', '.join(differences)}"

        yield from self._judge_resumes(undisturbed)
        if self.configuration.keep_every and (lost_steps := self._list_lost_milestones()):
            yield f"LOST: only the undisturbed job keeps the steps {lost_steps}"

    def _judge_resumes(self, undisturbed: Start) -> Iterator[str]:
        """Start the job once for each disturbance, and then let it end."""
        previous, saved_step = None, 0
        for disturbance in (*draw_disturbances(self.seed, self.configuration, undisturbed.places), None):
            start = self._start_disturbed(saved_step, disturbance)
            if previous:
                yield from (f"WRONG START: {line}" for line in check_resume(start, previous, undisturbed, saved_step))
            if start.endings and (differences := list_differences(start, undisturbed)):
                yield f"INEXACT: {', '.join(differences)}"

            previous, saved_step = start, find_saved_step(self.home / "disturbed")
            if self.configuration.can_save_after_each_step:
                yield from (f"UNSAVED: {line}" for line in check_saves(start, saved_step, self.configuration.every))

    def _list_lost_milestones(self) -> list[int]:
        milestones = list_complete_steps(self.home / "undisturbed", self.configuration.ranks)[:-NEWEST_COUNT]
        kept_steps = list_complete_steps(self.home / "disturbed", self.configuration.ranks)
        return [step for step in milestones if step not in kept_steps]

    def _start_disturbed(self, saved_step: int, disturbance: Disturbance | None) -> Start:
        self.story.append(f"from step {saved_step} to {disturbance or 'the end'}")
        start = start_job(self.configuration, self.home / "disturbed", disturbance)
        self.totals.count(start)
        return start
