"""Draws the configuration of a training from a seed. This module needs no torch."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from random import Random

from tests.jobs.trainers.exact.configurations import one_of

BATCH_SIZE = 4
EPOCHS = 4
LATER_EPOCH = 2
"""The epoch in which a training unfreezes a layer, or adds it to the optimizer. Epochs count from 1."""

FIXED_RANKS = {"tensor": 2, "hsdp": 4, "fsdp2 and tensor": 4}
LOADERS_WITHOUT_TORCH = ("list", "python generator")


@dataclass(frozen=True, kw_only=True)
class Configuration:
    ranks: int = one_of(1, 1, 1, 2, 2, 3)
    """From three ranks on, the order of DDP's sums matters."""
    parallel: str = one_of(*["ddp"] * 12, *["fsdp2"] * 6, *["own weights", "shared work", "zero"] * 4, *FIXED_RANKS)
    loop: str = one_of(*["both"] * 7, "steps", "epochs", "enumerate")
    """Which of our iterators the script uses. With "both", it has ``enumerate()`` within ``epochs()``."""
    every: int = one_of(1, 1, 2, 3, 5)
    keep_every: int | None = one_of(None, None, None, 3, 7)

    # The data
    data: str = one_of(
        "shuffle",
        "distributed",
        "distributed",
        "replacement",
        "weighted",
        "subset each epoch",
        "own sampler",
        "eager batch sampler",
        "sampler with generator",
        "sampler with state",
        "stateful",
        "stream",
        "stateful stream",
        *LOADERS_WITHOUT_TORCH,
    )
    workers: int = one_of(*[0] * 8, 1, 2)
    persistent: bool = one_of(False, True)
    generator: str | None = one_of(None, None, None, "own", "named", "shared with evaluation", "seeded each epoch")
    """The generator of the loader. The dict has it only with "named"."""
    augment: bool = one_of(False, True)
    bar: str | None = one_of(None, None, "outside", "inside")
    """Where tqdm is, as seen from ``enumerate()``."""

    # The model
    dtype: str = one_of(*["float32"] * 4, "bfloat16")
    autocast: str | None = one_of(None)
    """The type for mixed precision: "float16" or "bfloat16". No seed draws it: ``make test-gpu`` sets it."""
    dropout: float = one_of(0.0, 0.2, 0.2)
    batch_norm: bool = one_of(False, True)
    tied: bool = one_of(False, False, True)
    ema: bool = one_of(False, False, True)
    unfreeze: bool = one_of(False, False, True)

    # The optimizers
    optimizer: str = one_of("adamw", "sgd", "nadam", "two", "two rhythms")
    optimizers_in_list: bool = one_of(False, True)
    add_group: str | None = one_of(None, None, None, "top of epoch", "within the pass")
    scheduler: str | None = one_of(None, "epoch", "top of epoch", "step", "plateau")
    scaler: bool = one_of(False, False, True)
    accumulate: int = one_of(1, 1, 2, 3)
    no_sync: bool = one_of(False, True)
    zero_grad: str = one_of("after", "before", "in place")

    # The script
    named_generators: bool = one_of(False, True)
    """The dict has generators of torch, Python and NumPy. Both the top of an epoch and the body draw from them."""
    derives_weight: bool = one_of(False, True)
    """The top of an epoch changes the dict of values, and derives a local variable from it for the body."""
    skips_batch: bool = one_of(False, False, True)
    cut: str | None = one_of(None, None, None, "break at bottom", "break at top", "continue at last")
    """How the body ends a pass. The script then uses the last loss."""
    evaluate: str | None = one_of(None, "after the pass", "after the pass", "within the pass")
    stop: str | None = one_of(None, None, "break", "break and finish")
    """How the script stops early, when the evaluations no longer improve."""

    @classmethod
    def draw(cls, seed: int, **fixed: object) -> Configuration:
        """Draw all fields that are not fixed. Each has its own generator, so a new field changes no other."""
        drawn = {each.name: Random(f"{seed} {each.name}").choice(each.metadata["values"]) for each in fields(cls)}
        return replace(cls(**drawn | fixed).adjusted(), **fixed)

    def adjusted(self) -> Configuration:
        """Return a similar configuration that torch can train, and that is within our promise.

        These rules never depend on the outcome of a training.
        """
        changes: dict[str, object] = {"ranks": FIXED_RANKS.get(self.parallel, self.ranks)}

        if self.workers and self.data not in LOADERS_WITHOUT_TORCH:
            changes |= {"augment": False}  # the promise excludes random numbers in loader processes
        else:
            changes |= {"workers": 0, "persistent": False}

        if self.loop == "epochs":  # we never see such a loader, so it is like one for evaluations
            changes |= {"persistent": False}
        if self.loop == "epochs" and self.has_shards:  # a known limit: FSDP2 hides what an epoch's end leaves pending
            changes |= {"no_sync": False}

        if self.has_shards:
            changes |= {"ema": False, "scaler": False}  # torch's classes do not support such a model
        if self.parallel != "own weights":
            changes |= {"unfreeze": False}  # a wrapper would not synchronize the layer
        if self.dtype == "bfloat16":
            changes |= {"scaler": False}
        if self.optimizer == "two rhythms":  # the gradients of the slower optimizer must outlast the other's steps
            changes |= {"scaler": False, "zero_grad": "after"}
        return replace(self, **changes)

    @property
    def has_shards(self) -> bool:
        return self.parallel in ("fsdp2", *FIXED_RANKS)

    @property
    def tensor_ranks(self) -> int:
        """How many ranks work on the same batch."""
        return 2 if "tensor" in self.parallel else 1

    @property
    def batches(self) -> int:
        """The length of a pass."""
        return 16 if self.loop == "enumerate" else 7

    @property
    def cut_index(self) -> int:
        """The batch at which the body breaks or continues."""
        return self.batches - 1 if self.cut == "continue at last" else self.batches - 3

    @property
    def can_save_after_each_step(self) -> bool:
        """Whether each step ends with an update of the optimizer, so that no save is put off."""
        return self.accumulate == 1 and not (self.scaler or self.skips_batch or self.cut)

    def __str__(self) -> str:
        """List the fields that differ from their defaults."""
        names = [each.name for each in fields(self) if getattr(self, each.name) != each.default]
        return " ".join(f"{name}={getattr(self, name)!r}" for name in names)
