"""Judges the starts of a job, and counts the results of many seeds. This module needs no torch."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from tests.jobs.plain.exact.records import Place, Start


def list_differences(start: Start, expected: Start) -> list[str]:
    """Name each part of a rank whose bits differ."""
    differences = []
    for rank, (ending, right) in enumerate(zip(start.endings, expected.endings, strict=True)):
        differences += [f"{name} of rank {rank}" for name in right if ending[name] != right[name]]
    return differences


def check_resume(start: Start, previous: Start, undisturbed: Start, saved_step: int) -> Iterator[str]:
    """Yield a line for each sign that a start has not gone on from the newest checkpoint, which has ``saved_step``.

    The bits cannot show that, because a job that starts over also ends with the right ones.
    """
    if start.first_step != saved_step:
        yield f"it begins at step {start.first_step}, but the newest checkpoint has step {saved_step}"

    trained = _with_steps(start.batches)
    remaining = _with_steps([place for place in undisturbed.batches if place.step >= saved_step])
    if trained != (remaining[: len(trained)] if start.disturbance else remaining):
        yield f"after step {saved_step}, it trains {trained} instead of {remaining}"

    has_saved_at_notice = previous.disturbance and previous.disturbance.kind == "notice"
    if has_saved_at_notice and set(start.batches) & set(previous.batches):
        yield "it repeats a batch after a notice"


def check_saves(start: Start, saved_step: int, every: int) -> Iterator[str]:
    """Yield a line if a start has left too old a checkpoint. A save ends at the latest when the next one begins."""
    if start.places and (last_step := start.places[-1].step) > saved_step + 2 * every:
        yield f"it has reached step {last_step}, but its newest checkpoint has step {saved_step}"


def _with_steps(places: list[Place]) -> list[tuple[int, int, int]]:
    return [(place.step, place.epoch, place.index) for place in places]


@dataclass
class Totals:
    seeds: int = 0
    exact: int = 0
    """Seeds without any finding."""
    kills: int = 0
    kills_in_saves: int = 0
    notices: int = 0
    from_checkpoints: int = 0
    """Starts that have found a checkpoint."""

    def count(self, start: Start) -> None:
        kind = start.disturbance and start.disturbance.kind
        self.kills += kind not in (None, "notice")
        self.kills_in_saves += kind == "kill in a save"
        self.notices += kind == "notice"
        self.from_checkpoints += start.first_step > 0

    def __str__(self) -> str:
        return (
            f"{self.exact} of {self.seeds} seeds are exact, after {self.kills} kills ({self.kills_in_saves} in a save) "
            f"and {self.notices} notices; {self.from_checkpoints} starts resume from a checkpoint"
        )
