"""A callback that makes Lightning's ``Trainer`` write its checkpoints atomically."""

from __future__ import annotations

import glob
import logging
import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch

from rdzv_launcher.worker.lightning import RendezvousCallback
from rdzv_launcher.worker.trainer_checkpoints.lightning.drafts import find_drafts, write_atomically
from rdzv_launcher.worker.trainer_checkpoints.lightning.hyperparameters import allow_classes_in, save_loadably
from rdzv_launcher.worker.trainer_checkpoints.lightning.latest import Kind, read_kind
from rdzv_launcher.worker.trainer_checkpoints.lightning.savers import (
    SUFFIX,
    Series,
    find_missed,
    has_regular_series,
    list_series,
)
from rdzv_launcher.worker.trainer_checkpoints.shared_folder import (
    is_url,
    local_folder,
    require_same_step,
    warn_of_starting_over,
)

# Lightning comes under two names. AtomicCheckpoints must use the same package as RendezvousCallback.
if RendezvousCallback.__bases__[0].__module__.startswith("pytorch_lightning."):
    from pytorch_lightning import Callback
    from pytorch_lightning.callbacks import ModelCheckpoint, OnExceptionCheckpoint
    from pytorch_lightning.plugins import AsyncCheckpointIO, TorchCheckpointIO
else:
    from lightning.pytorch import Callback
    from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
    from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO

logger = logging.getLogger("rdzv_core.worker")


class AtomicCheckpoints(Callback):  # type: ignore[misc] # Lightning has no types here
    """Makes the trainer write each checkpoint file as a draft, and rename it when all of it is on the disk.

    When ``fit()`` starts, it checks that all ranks resume from the same step, and deletes the drafts of earlier
    workers. An evaluation deletes nothing. It warns if a restart would not find the files of ``ModelCheckpoint``, and
    if the training begins at step 0 beside a complete checkpoint.

    While the trainer loads a checkpoint, it allows the classes that the hyperparameters of the script's module and
    datamodules contain, such as ``Path``. ``weights_only`` stays on.

    All ranks need this callback. It does not cover the sharded checkpoints of FSDP or DeepSpeed.

    Args:
        folder: The folder into which ``ModelCheckpoint`` and ``RendezvousCallback`` save.
    """

    def __init__(self, folder: str | os.PathLike[str]) -> None:
        self._folder = local_folder(folder)
        self._resumed_step = 0
        self._old_drafts: list[Path] = []
        self._data_hyperparameters: list[object] = []
        """Of each datamodule so far. ``test()`` may get another datamodule than the one that ``fit()`` has saved."""

    def setup(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Take over the writing and loading of checkpoints, and find the drafts of earlier workers."""
        if trainer.datamodule is not None:
            self._note_data_hyperparameters(trainer.datamodule.hparams)
        atomic_io = _AtomicIO(trainer.lightning_module, self._data_hyperparameters)
        trainer.strategy.checkpoint_io = _make_atomic(trainer.strategy.checkpoint_io, atomic_io)
        self._resumed_step = 0

        # Only list the drafts, and delete them after a collective. If the job has gone on without this rank 0, it finds
        # the live job's draft here. It then fails in that collective, before it can delete the draft.
        if trainer.state.fn == "fit" and trainer.is_global_zero:
            self._old_drafts = find_drafts(self._folder)

    def on_load_checkpoint(self, _trainer: Any, _module: Any, checkpoint: dict[str, Any]) -> None:
        """Note the step, which the trainer restores only after ``on_fit_start``."""
        self._resumed_step = checkpoint.get("global_step", 0)

    def on_fit_start(self, trainer: Any, *_: Any) -> None:
        """Check that all ranks resume from the same step, and delete the unfinished files (drafts) of earlier workers.

        Warn if a restart would not find what ``ModelCheckpoint`` saves, or could not resume from it.
        """
        step = torch.tensor(self._resumed_step, device=trainer.strategy.root_device)
        require_same_step(trainer.strategy.all_gather(step).flatten().tolist())

        # An earlier rank 0 may have frozen during a save. If it wakes up, it has no draft to rename to a checkpoint.
        for draft in self._old_drafts:
            draft.unlink(missing_ok=True)

        if trainer.is_global_zero:
            _warn_of_missed_series(_list_all_series(trainer), self._folder)
            _warn_of_only_weights(trainer)

    def on_train_start(self, trainer: Any, *_: Any) -> None:
        """Warn if the training starts over. A sharded checkpoint is loaded only after ``on_fit_start``."""
        if trainer.global_step != 0 or not trainer.is_global_zero:
            return

        patterns = [os.path.join(glob.escape(str(self._folder)), f"*{SUFFIX}")]
        patterns += [series.pattern for series in _list_all_series(trainer)]
        checkpoint = _find_complete(patterns)
        if checkpoint is not None:
            warn_of_starting_over(checkpoint, "ckpt_path")

    def on_exception(self, trainer: Any, *_: Any) -> None:
        """Keep ``OnExceptionCheckpoint`` from saving if this start has taken no step.

        Lightning may not have restored the training yet, and the next restart would resume from that empty state.
        """
        if trainer.global_step > self._resumed_step:
            return

        # Lightning calls the savers after all other callbacks.
        for saver in trainer.checkpoint_callbacks:
            if type(saver) is OnExceptionCheckpoint:  # a subclass may do more than save
                _skip_next_exception(saver)

    def _note_data_hyperparameters(self, hyperparameters: object) -> None:
        if not any(known is hyperparameters for known in self._data_hyperparameters):
            self._data_hyperparameters.append(hyperparameters)


def _skip_next_exception(saver: Any) -> None:
    """Hide the saver's ``on_exception`` for one call. A second ``fit()`` of the same trainer can then save again."""

    def restore_method(*_: Any) -> None:
        del saver.on_exception

    saver.on_exception = restore_method


def _list_all_series(trainer: Any) -> list[Series]:
    all_series = []
    for saver in trainer.checkpoint_callbacks:
        if isinstance(saver, ModelCheckpoint) and saver.dirpath is not None:
            folder = saver.dirpath if is_url(saver.dirpath) else os.path.realpath(saver.dirpath)
            all_series += list_series(saver, folder)
    return all_series


def _warn_of_missed_series(all_series: list[Series], folder: Path) -> None:
    missed = find_missed(all_series, os.path.realpath(folder))
    if missed is None:
        return

    logger.warning(
        "ModelCheckpoint saves to %s, but a restart looks only for %s. It would begin at an earlier step or at step 0, "
        "and could overwrite later checkpoints. Use a ModelCheckpoint with dirpath=%r, save_last=True and no monitor, "
        "and keep the extension %s.",
        missed,
        folder.absolute() / f"*{SUFFIX}",
        str(folder),
        SUFFIX,
    )


def _warn_of_only_weights(trainer: Any) -> None:
    savers = [saver for saver in trainer.checkpoint_callbacks if isinstance(saver, ModelCheckpoint)]
    if any(saver.save_weights_only for saver in savers) and not has_regular_series(_list_all_series(trainer)):
        logger.warning(
            "A ModelCheckpoint has save_weights_only=True, and none saves the whole training regularly. "
            "A restart would fail, or begin at an earlier step and overwrite later weights. "
            "Remove save_weights_only, or add a ModelCheckpoint with another interval and without monitor."
        )


def _find_complete(patterns: list[str]) -> Path | None:
    """Return the newest complete checkpoint that matches. It is only for a warning, so no file may fail the job."""
    times = {}
    for pattern in patterns:
        for name in glob.glob(pattern):
            with suppress(OSError):
                times[Path(name)] = os.path.getmtime(name)

    for path in sorted(times, key=times.__getitem__, reverse=True):
        with suppress(OSError):
            if read_kind(path) is Kind.COMPLETE:
                return path
    return None


class _AtomicIO(TorchCheckpointIO):  # type: ignore[misc] # Lightning has no types here
    def __init__(self, module: Any, data_hyperparameters: list[object]) -> None:
        super().__init__()
        self._module = module  # its own setup() comes after ours, and may still save hyperparameters
        self._data_hyperparameters = data_hyperparameters

    def load_checkpoint(self, *args: Any, **kwargs: Any) -> Any:
        with allow_classes_in([self._module.hparams, *self._data_hyperparameters]):
            return super().load_checkpoint(*args, **kwargs)

    def save_checkpoint(
        self, checkpoint: dict[str, Any], path: str | os.PathLike[str], storage_options: Any = None
    ) -> None:
        if is_url(path) or storage_options is not None:  # Lightning uploads the file, or rejects the options
            super().save_checkpoint(checkpoint, path, storage_options)
        else:
            file = Path(path)
            write_atomically(local_folder(file.parent) / file.name, partial(save_loadably, checkpoint))


def _make_atomic(plugin: Any, atomic_io: _AtomicIO) -> Any:
    """Return the replacement for one of Lightning's own checkpoint plugins. A subclass would lose its behaviour."""
    if type(plugin) in (TorchCheckpointIO, _AtomicIO):
        return atomic_io

    if type(plugin) is AsyncCheckpointIO:
        plugin.teardown()  # waits for a save that is still running, and raises its error
        inner_plugin = _make_atomic(plugin.checkpoint_io, atomic_io)
        return AsyncCheckpointIO(inner_plugin)  # the old wrapper would ignore a new inner plugin

    raise TypeError(
        f"AtomicCheckpoints and the plugin {type(plugin).__name__} would both write the checkpoints. "
        "Remove one of them from the Trainer."
    )
