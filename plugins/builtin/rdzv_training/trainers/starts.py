"""What both trainers check when a training begins, so that a restart can find its saves."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from pathlib import Path

from rdzv_launcher.for_training import TrainingRefused, make_log_visible
from rdzv_training.checkpoints.checks import require_shared_folder
from rdzv_training.checkpoints.ranks import Ranks
from rdzv_training.folders.mounts import Mount
from rdzv_training.trainers.default_store import count_rank, find_store

logger = logging.getLogger("rdzv_core.worker")


def require_same_step(gather_steps: Callable[[], Iterable[int]]) -> None:
    """Raise unless all ranks resume from the same step. With local disks, each node has a different checkpoint.

    ``gather_steps`` is a collective. Each rank counts itself before it, for :func:`require_shared`.
    """
    if store := find_store():
        ranks = Ranks()
        count_rank(store, _key_of_count(ranks), ranks.rank)

    steps = sorted(set(gather_steps()))
    if len(steps) > 1:
        raise RuntimeError(
            f"The ranks would resume from different steps: {steps}. All nodes must share the checkpoint folder. "
            "If each node saves for itself, give all nodes the same latest checkpoint."
        )


def require_shared(folder: Path, trainers_world_size: int) -> None:
    """Raise unless all ranks see rank 0's files. That is no refusal, because a late mount or a spare may cure it."""
    store = find_store()
    if store is None or trainers_world_size == 1:
        return

    # The check makes collectives. A rank outside the trainer would not take part. Ranks of 0.1.27 decide by the
    # same count.
    ranks = Ranks()
    if ranks.world == trainers_world_size == store.add(_key_of_count(ranks), 0):
        require_shared_folder(folder.absolute(), ranks, Mount(folder) if ranks.rank == 0 else None)


def require_no_checkpoint(folder: Path, checkpoint: Path | None, argument: str) -> None:
    """Refuse a training that begins at step 0 beside this checkpoint. ``argument`` is how its trainer takes one."""
    if checkpoint is not None:
        raise TrainingRefused(
            f"This training would begin at step 0 beside the checkpoint {checkpoint}, and could overwrite or delete "
            f"it. To resume, pass {argument}=latest_checkpoint({str(folder)!r}). Give a new training its own folder."
        )

    make_log_visible()
    logger.info("There is no checkpoint in %s, so the training begins at step 0.", folder.absolute())


def log_resume(checkpoint: str | None, step: int) -> None:
    """Name the checkpoint from which a training resumes, if that is known."""
    if checkpoint is not None:
        make_log_visible()
        logger.info("Resuming after step %d from %s.", step, Path(checkpoint).absolute())


def _key_of_count(ranks: Ranks) -> str:
    return f"rdzv/checks of the folder/ranks of {ranks.world}"
