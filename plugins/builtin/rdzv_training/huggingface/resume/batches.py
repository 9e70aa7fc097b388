"""Keeps the global batch through a change of the world size.

The trainer finds its position in the data, and its end, by the step. With twice the batch, a resume would skip as many
samples again as are done.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from rdzv_launcher.for_training import TrainingRefused
from rdzv_training.folders import lookups
from rdzv_training.huggingface.resume import entry, internals
from rdzv_training.trainers.resuming import Change, Feed, warn

_TOLERATED_LOSS = 0.05
"""The share of a training's samples that a larger batch may leave out with only a warning."""


class Share(NamedTuple):
    """What one worker takes in a step."""

    batch_count: int
    batch_size: int


def divide(global_batch: int, world_size: int, largest_size: int) -> Share | None:
    """Divide a global batch evenly, into batches that need no more memory than the script's. None if it cannot be."""
    samples, rest = divmod(global_batch, world_size)
    if rest or not samples:
        return None
    size = max(size for size in range(1, largest_size + 1) if samples % size == 0)
    if size == 1 < largest_size:  # a BatchNorm may fail, and a contrastive loss would have no negatives
        return None
    return Share(batch_count=samples // size, batch_size=size)


def find_global_batch(trainer: Any) -> int:
    """Return the samples in one step of the optimizer, over all workers."""
    args = trainer.args
    of_one_worker = int(internals.get_batch_size(trainer) * args.gradient_accumulation_steps)

    if getattr(trainer.accelerator, "split_batches", False):  # the workers divide one batch among them
        return of_one_worker
    if hasattr(trainer, "get_total_train_batch_size"):  # it knows which workers share their samples
        return int(trainer.get_total_train_batch_size(args))
    return of_one_worker * int(args.world_size)


def keep_at_resume(trainer: Any) -> None:
    """Let a resume divide the checkpoint's global batch among the present workers."""
    # With max_steps, another batch ends no training early, and the user may have added nodes to get it.
    if trainer.args.max_steps > 0:
        return
    # The loader of a subclass may ignore the arguments.
    if not internals.is_trainers_own(trainer.get_train_dataloader):
        return
    # FSDP holds whole gradients while it accumulates, and DeepSpeed has its own settings.
    if internals.has_other_loader_of_weights(trainer):
        return
    internals.wrap(trainer, internals.GET_TRAINING_LOADER, _Keeper(trainer))


def undo(trainer: Any) -> None:
    """Undo :func:`keep_at_resume`, if it was called."""
    internals.unwrap(trainer, internals.GET_TRAINING_LOADER)


def describe(trainer: Any, stored: dict[str, Any]) -> dict[str, int]:
    """Return what our entry says about the batch of the training that begins. ``stored`` is the resumed entry."""
    batch = find_global_batch(trainer)
    keeper = internals.find_wrapper(trainer, internals.GET_TRAINING_LOADER)
    asked_batch = keeper.asked_batch if isinstance(keeper, _Keeper) else None
    return {
        entry.WORLD_SIZE: trainer.args.world_size,
        entry.ASKED_BATCH: asked_batch or batch,
        entry.LARGEST_BATCH: max(batch, _find_largest_batch(stored)),
    }


def refuse_early_end(trainer: Any, stored: dict[str, Any], change: Change) -> None:
    """Raise if a batch that has grown would cut the training's epochs short."""
    if trainer.args.max_steps > 0:  # the user asks for steps, and for no certain number of samples
        return

    # A job that regains the workers that it has lost must go on.
    has_grown = 0 < _find_largest_batch(stored) < change.batch
    samples = trainer.state.max_steps * change.batch
    if has_grown and change.left_out > _TOLERATED_LOSS * samples:
        raise TrainingRefused(
            f"The global batch was {change.batch_before:,} samples, and is {change.batch:,} now. So the resume after "
            f"step {change.step:,} would leave out about {change.left_out:,} samples. The checkpoints are unchanged. "
            "Start the job with its earlier number of workers and batch size. To change the batch on purpose, set "
            "max_steps."
        )


def _find_largest_batch(stored: dict[str, Any]) -> int:
    return int(stored.get(entry.LARGEST_BATCH, Feed.read(stored.get(entry.FEED)).batch))


class _Keeper:
    """Changes the trainer's arguments just before a resume builds its loader."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.asked_batch: int | None = None
        """The global batch of the script's arguments, once a resume has begun."""

    def __call__(self, get_loader: Callable[[], Any]) -> Any:
        checkpoint = internals.resumed_checkpoint()
        if checkpoint is not None and self.asked_batch is None:
            self.asked_batch = find_global_batch(self._trainer)
            self._keep_batch_of(checkpoint)
        return get_loader()

    def _keep_batch_of(self, checkpoint: str) -> None:
        args = self._trainer.args
        stored = entry.read(checkpoint)
        saved_batch = Feed.read(stored.get(entry.FEED)).batch
        if saved_batch == self.asked_batch:
            return

        # The workers may share their samples, or the trainer may have found another batch size.
        if self.asked_batch != args.train_batch_size * args.gradient_accumulation_steps * args.world_size:
            return

        # If the same workers ask for another batch than before, the user has changed it.
        saved_world_size = stored.get(entry.WORLD_SIZE) or _count_ranks(args, checkpoint)
        has_same_workers = saved_world_size in (None, args.world_size)
        if has_same_workers and self.asked_batch != stored.get(entry.ASKED_BATCH):
            return

        share = divide(saved_batch, args.world_size, args.train_batch_size)
        if share is None:
            return
        internals.set_batch_size(self._trainer, share.batch_size)
        args.gradient_accumulation_steps = share.batch_count
        warn(
            f"To keep the global batch of {saved_batch:,} samples at world size {args.world_size:,}, the training goes "
            f"on with per_device_train_batch_size={share.batch_size} and "
            f"gradient_accumulation_steps={share.batch_count}."
        )


def _count_ranks(args: Any, checkpoint: str) -> int | None:
    """Return the world size of a checkpoint of 0.1.27, from its files of random generators. None if it is unknown."""
    if args.save_on_each_node:  # a node may have only the files of its own ranks
        return None
    return len([path for path in lookups.list_below(Path(checkpoint)) if path.match("rng_state*.pth")]) or None
