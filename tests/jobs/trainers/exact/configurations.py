"""Draws the configuration of a training from a seed. Each trainer adds its own fields."""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace
from random import Random
from typing import Any

EPOCHS = 4
BATCH_SIZE = 2


def one_of(*values: object) -> Any:
    """Declare a field that is drawn. The first value is its default, and a repeated value is more likely."""
    return field(default=values[0], metadata={"values": values})


@dataclass(frozen=True, kw_only=True)
class Configuration:
    ranks: int = one_of(*[1] * 12, 2, 2, 3)
    """From three ranks on, the order of DDP's sums matters."""
    rows: int = one_of(12, 12, 13, 16)
    """The samples of one rank in an epoch."""
    max_steps: int | None = one_of(None, None, 12, 17)
    """Without it, the training has ``EPOCHS`` epochs."""
    accumulate: int = one_of(1, 1, 2, 3)
    drop_last: bool = one_of(False, True)
    workers: int = one_of(*[0] * 7, 1)
    persistent: bool = one_of(False, True)
    autocast: str | None = one_of(None)
    """The type for mixed precision: "float16" or "bfloat16". No seed draws it: ``make test-gpu`` sets it."""
    dropout: float = one_of(0.0, 0.3)
    noise: bool = one_of(*[False] * 4, True)
    """The dataset draws random numbers, as an augmentation does."""
    patience: int | None = one_of(None, 1, 2, 3)
    save_steps: int | None = one_of(None, None, 2, 3, 4)
    """Without it, the trainer saves after each epoch."""

    @classmethod
    def draw(cls, seed: int, **fixed: object) -> Configuration:
        """Draw all fields that are not fixed. Each has its own generator, so a new field changes no other."""
        drawn = {each.name: Random(f"{seed} {each.name}").choice(each.metadata["values"]) for each in fields(cls)}
        return replace(cls(**drawn | fixed).adjusted(), **fixed)

    def adjusted(self) -> Configuration:
        """Return a similar configuration that the trainer accepts, and that is within our promise.

        These rules are the only exceptions of the sweep. They never depend on the outcome of a training.
        """
        if self.workers:
            return replace(self, noise=False)  # the promise excludes random numbers in loader processes
        return replace(self, persistent=False)

    def __str__(self) -> str:
        """List the fields that differ from their defaults."""
        names = [each.name for each in fields(self) if getattr(self, each.name) != each.default]
        return " ".join(f"{name}={getattr(self, name)!r}" for name in names)
