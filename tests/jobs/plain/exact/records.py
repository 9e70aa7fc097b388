"""What the sweep asks of one start of a job, and what it learns about that start. This module needs no torch."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """A moment of the script, which every start of the job names alike."""

    kind: Literal["batch", "gradients", "evaluation", "end"]
    """A "batch" comes before the forward pass, and "gradients" after the backward pass."""
    epoch: int
    index: int
    step: int = field(compare=False)
    """``checkpoints.step`` at that moment."""

    def __str__(self) -> str:
        return "the end" if self.kind == "end" else f"{self.kind} {self.index} of epoch {self.epoch}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Disturbance:
    kind: Literal["kill", "late kill", "kill in a save", "notice"]
    """A late kill first lets the running save end."""
    rank: int
    place: Place
    operations: int = 0
    """A kill in a save comes at this change of the folder, counted from the place on."""

    def __str__(self) -> str:
        if self.kind == "kill in a save":
            return f"a kill of rank {self.rank} at file operation {self.operations} after {self.place}"
        return f"a {self.kind} of rank {self.rank} at {self.place}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """What has happened from one start of a job to its end."""

    first_step: int
    """``checkpoints.step`` before the loop."""
    places: list[Place]
    """Those of rank 0, in their order."""
    disturbance: Disturbance | None
    """None unless it has stopped the job. A start may begin beyond the place, or end before it makes another save."""
    endings: list[dict[str, str]]
    """For each rank, the digests of what it has ended with. A stopped job has none."""

    @property
    def batches(self) -> list[Place]:
        return [place for place in self.places if place.kind == "batch"]
