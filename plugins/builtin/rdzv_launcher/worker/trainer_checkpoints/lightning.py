"""A callback that makes Lightning's ``Trainer`` write its checkpoints atomically."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from typing import Any

import torch

from rdzv_launcher.worker.lightning import RendezvousCallback
from rdzv_launcher.worker.trainer_checkpoints.drafts import find_drafts, write_atomically
from rdzv_launcher.worker.trainer_checkpoints.shared_folder import is_url, local_folder, require_same_step

# Lightning comes under two names. Both of our callbacks must use the same package.
if RendezvousCallback.__bases__[0].__module__.startswith("pytorch_lightning."):
    from pytorch_lightning import Callback
    from pytorch_lightning.plugins import AsyncCheckpointIO, TorchCheckpointIO
else:
    from lightning.pytorch import Callback
    from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO


class AtomicCheckpoints(Callback):  # type: ignore[misc] # Lightning has no types here
    """Makes the trainer write each checkpoint file as a draft, and rename it when all of it is on the disk.

    When ``fit()`` starts, it checks that all ranks resume from the same step, and deletes the drafts of earlier
    workers. An evaluation deletes nothing.

    All ranks need this callback. It does not cover the sharded checkpoints of FSDP or DeepSpeed.

    Args:
        folder: The folder into which ``ModelCheckpoint`` and ``RendezvousCallback`` save.
    """

    def __init__(self, folder: str | os.PathLike[str]) -> None:
        self._folder = local_folder(folder)
        self._resumed_step = 0
        self._old_drafts: list[Path] = []

    def setup(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Take over the writing of checkpoints, and find the drafts of earlier workers."""
        trainer.strategy.checkpoint_io = _make_atomic(trainer.strategy.checkpoint_io)
        self._resumed_step = 0

        # Do not delete the drafts yet. A rank 0 that was replaced by now finds the draft of the live job here, but it
        # fails in the collectives that follow.
        if trainer.state.fn == "fit" and trainer.is_global_zero:
            self._old_drafts = find_drafts(self._folder)

    def on_load_checkpoint(self, _trainer: Any, _module: Any, checkpoint: dict[str, Any]) -> None:
        """Note the step, which the trainer restores only after ``on_fit_start``."""
        self._resumed_step = checkpoint.get("global_step", 0)

    def on_fit_start(self, trainer: Any, *_: Any) -> None:
        """Compare the ranks' steps, and delete the drafts of earlier workers."""
        step = torch.tensor(self._resumed_step, device=trainer.strategy.root_device)
        require_same_step(trainer.strategy.all_gather(step).flatten().tolist())

        # This also stops a rank 0 that has frozen during a save. Without its draft, it cannot publish an old step.
        for draft in self._old_drafts:
            draft.unlink(missing_ok=True)


class _AtomicIO(TorchCheckpointIO):  # type: ignore[misc] # Lightning has no types here
    def save_checkpoint(
        self, checkpoint: dict[str, Any], path: str | os.PathLike[str], storage_options: Any = None
    ) -> None:
        if is_url(path) or storage_options is not None:  # Lightning uploads the file, or rejects the options
            super().save_checkpoint(checkpoint, path, storage_options)
        else:
            write_atomically(Path(path), partial(torch.save, checkpoint))


def _make_atomic(plugin: Any) -> Any:
    """Return the replacement for one of Lightning's own checkpoint plugins. A subclass would lose its behaviour."""
    if type(plugin) in (TorchCheckpointIO, _AtomicIO):
        return _AtomicIO()

    if type(plugin) is AsyncCheckpointIO:
        plugin.teardown()  # waits for a save that is still running, and raises its error
        return AsyncCheckpointIO(_make_atomic(plugin.checkpoint_io))  # the old wrapper would ignore a new inner plugin

    raise TypeError(
        f"AtomicCheckpoints and the plugin {type(plugin).__name__} would both write the checkpoints. "
        "Remove one of them from the Trainer."
    )
