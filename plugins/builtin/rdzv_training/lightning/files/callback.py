"""A callback that makes Lightning's ``Trainer`` write its checkpoints atomically."""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch

from rdzv_training.buckets.objects import is_url
from rdzv_training.checkpoints import saved_work
from rdzv_training.folders.claim import claim, release, require_newest
from rdzv_training.folders.mounts import refuse_url_as_path
from rdzv_training.lightning.callback import RendezvousCallback
from rdzv_training.lightning.files import arranging
from rdzv_training.lightning.files.drafts import find_drafts, write_atomically
from rdzv_training.lightning.files.latest import find_complete_in, step_of
from rdzv_training.lightning.files.own_pickles import allow_hyperparameters
from rdzv_training.lightning.files.savers import SUFFIX
from rdzv_training.lightning.resume import private
from rdzv_training.lightning.resume.packages import require_same_package
from rdzv_training.state.safe_loading import save_loadably
from rdzv_training.trainers import starts
from rdzv_training.trainers.shared_folder import local_folder

# Lightning comes under two names. AtomicCheckpoints must use the same package as RendezvousCallback.
if RendezvousCallback.__bases__[0].__module__.startswith("pytorch_lightning."):
    from pytorch_lightning import Callback
    from pytorch_lightning.callbacks import LearningRateFinder, OnExceptionCheckpoint
    from pytorch_lightning.plugins import AsyncCheckpointIO, TorchCheckpointIO
else:
    from lightning.pytorch import Callback
    from lightning.pytorch.callbacks import LearningRateFinder, OnExceptionCheckpoint
    from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO

logger = logging.getLogger("rdzv_core.worker")


class AtomicCheckpoints(Callback):  # type: ignore[misc] # Lightning has no types here
    """Makes the trainer write each checkpoint file as a draft, and rename it when all of it is on the disk.

    When ``fit()`` starts, it checks that all ranks resume from the same step, and deletes the drafts of earlier
    workers. An evaluation deletes nothing. A ``ModelCheckpoint`` without ``dirpath`` gets this folder. It refuses a
    training that would lose saved work, such as one that begins at step 0 beside a checkpoint.

    While the trainer loads a checkpoint, it allows the classes that the hyperparameters of the script's module and
    datamodules contain, such as ``Path``. ``weights_only`` stays on.

    All ranks need this callback. It does not cover the sharded checkpoints of FSDP or DeepSpeed.

    Args:
        folder: The folder into which ``ModelCheckpoint`` and ``RendezvousCallback`` save.
    """

    def __init__(self, folder: str | os.PathLike[str]) -> None:
        self._folder = local_folder(folder)
        refuse_url_as_path(folder)
        self._resumed_step = 0
        self._moves: dict[str, arranging.Move] = {}
        """Of the savers that have got our folder, by each saver's key in a checkpoint."""
        self._has_saved = False
        """The trainer has begun a save since the last batch began."""
        self._old_drafts: list[Path] = []
        self._data_hyperparameters: list[object] = []
        """Of each datamodule so far. ``test()`` may get another datamodule than the one that ``fit()`` has saved."""

    def __setstate__(self, state: dict[str, Any]) -> None:
        """A checkpoint of 0.1.26 or earlier may hold this callback as a hyperparameter, without these attributes."""
        self.__dict__.update({"_moves": {}, "_has_saved": False, "_data_hyperparameters": [], **state})

    def setup(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Take over the writing and loading of checkpoints, arrange the savers, and find earlier workers' drafts."""
        require_same_package(trainer, self)
        if trainer.datamodule is not None:
            self._note_data_hyperparameters(trainer.datamodule.hparams)
        atomic_io = _AtomicIO(trainer.lightning_module, self._data_hyperparameters)
        trainer.strategy.checkpoint_io = _make_atomic(trainer.strategy.checkpoint_io, atomic_io)
        self._resumed_step = 0

        arranging.order_savers(trainer)
        self._moves |= arranging.place_savers(trainer, self._folder)

        # Only list the drafts, and delete them after a collective. If the job has gone on without this rank 0, it finds
        # the live job's draft here. It then fails in that collective, before it can delete the draft.
        if trainer.state.fn == "fit" and trainer.is_global_zero:
            self._old_drafts = find_drafts(self._folder)

    def on_load_checkpoint(self, trainer: Any, _module: Any, checkpoint: dict[str, Any]) -> None:
        """Note the step, which the trainer restores only after ``on_fit_start``, and keep the resume from harm."""
        self._resumed_step = checkpoint.get("global_step", 0)
        if not self._resumed_step or trainer.state.fn != "fit":
            return

        arranging.remove_finder(trainer, LearningRateFinder)
        is_own_run = os.path.realpath(os.path.dirname(trainer.ckpt_path or "")) == os.path.realpath(self._folder)
        if is_own_run:
            arranging.keep_best_scores(checkpoint, self._moves)

    def on_fit_start(self, trainer: Any, *_: Any) -> None:
        """Check that all ranks resume from the same step, and that a restart could resume. Take the folder.

        Then delete the unfinished files (drafts) of earlier workers.
        """
        step = torch.tensor(self._resumed_step, device=trainer.strategy.root_device)
        starts.require_same_step(lambda: trainer.strategy.all_gather(step).flatten().tolist())
        if not trainer.is_global_zero or trainer.fast_dev_run:  # the savers have the paths of rank 0
            return

        arranging.require_resumable(trainer, self._folder)
        if claim(self._folder):
            require_newest(self._folder, loaded_step=self._resumed_step, newest_step=self._find_newest_step())

        # An earlier rank 0 may have frozen during a save. If it wakes up, it has no draft to rename to a checkpoint.
        for draft in self._old_drafts:
            draft.unlink(missing_ok=True)

    def on_train_start(self, trainer: Any, *_: Any) -> None:
        """Refuse to start over, or to begin in an unshared folder. Shards are loaded only after ``on_fit_start``."""
        if trainer.fast_dev_run:
            return

        if trainer.global_step == 0:  # so no job that resumes is stranded
            starts.require_shared(self._folder, trainer.world_size)
        if trainer.global_step == 0 and trainer.is_global_zero:
            self._require_no_saved_work(trainer)
        if trainer.is_global_zero:
            saved_work.begin(self._folder, trainer.global_step)

    def on_save_checkpoint(self, trainer: Any, *_: Any) -> None:
        """Remember that a save has begun."""
        self._has_saved = trainer.is_global_zero

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        """Tell the launcher of a sharded save, which does not pass through our plugin."""
        has_saved, self._has_saved = self._has_saved, False
        if not has_saved or not _may_save_shards(trainer):
            return

        with suppress(OSError):  # a failed listing must not end a running training
            if step := self._find_newest_step():
                saved_work.note(self._folder, step)

    def on_fit_end(self, *_: Any) -> None:
        """The script may now delete the checkpoints."""
        saved_work.finish(self._folder)

    def teardown(self, *_: Any, **__: Any) -> None:
        """Leave the folder to other jobs."""
        release(self._folder)

    def on_exception(self, trainer: Any, *_: Any) -> None:
        """Leave the folder to other jobs. Keep ``OnExceptionCheckpoint`` from saving if this start has taken no step.

        Lightning may not have restored the training yet, and the next restart would resume from that empty state.
        """
        release(self._folder)
        if trainer.global_step > self._resumed_step:
            return

        # Lightning calls the savers after all other callbacks.
        for saver in trainer.checkpoint_callbacks:
            if type(saver) is OnExceptionCheckpoint:  # a subclass may do more than save
                _skip_next_exception(saver)

    def _require_no_saved_work(self, trainer: Any) -> None:
        checkpoint = find_complete_in(self._folder)
        if checkpoint is None or step_of(checkpoint) == 0:
            checkpoint = None
            arranging.require_nothing_left_behind(trainer, self._folder, self._moves)
        starts.require_no_checkpoint(self._folder, checkpoint, "ckpt_path")

    def _find_newest_step(self) -> int | None:
        checkpoint = find_complete_in(self._folder)
        return None if checkpoint is None else step_of(checkpoint)

    def _note_data_hyperparameters(self, hyperparameters: object) -> None:
        if not any(known is hyperparameters for known in self._data_hyperparameters):
            self._data_hyperparameters.append(hyperparameters)


def _skip_next_exception(saver: Any) -> None:
    """Hide the saver's ``on_exception`` for one call. A second ``fit()`` of the same trainer can then save again."""

    def restore_method(*_: Any) -> None:
        del saver.on_exception

    saver.on_exception = restore_method


def _may_save_shards(trainer: Any) -> bool:
    """The strategies that shard a checkpoint load it only after they have set up the model."""
    return bool(trainer.strategy.restore_checkpoint_after_setup)


class _AtomicIO(TorchCheckpointIO):  # type: ignore[misc] # Lightning has no types here
    def __init__(self, module: Any, data_hyperparameters: list[object]) -> None:
        super().__init__()
        self._module = module  # its own setup() comes after ours, and may still save hyperparameters
        self._data_hyperparameters = data_hyperparameters

    def load_checkpoint(self, *args: Any, **kwargs: Any) -> Any:
        with allow_hyperparameters([self._module.hparams, *self._data_hyperparameters]):
            return super().load_checkpoint(*args, **kwargs)

    def save_checkpoint(
        self, checkpoint: dict[str, Any], path: str | os.PathLike[str], storage_options: Any = None
    ) -> None:
        if is_url(path) or storage_options is not None:  # Lightning uploads the file, or rejects the options
            super().save_checkpoint(checkpoint, path, storage_options)
            return

        file = Path(path)
        folder = local_folder(file.parent)
        write_atomically(folder / file.name, partial(save_loadably, checkpoint))
        if file.suffix == SUFFIX and "optimizer_states" in checkpoint:
            saved_work.note(folder, checkpoint["global_step"])


class _BackgroundIO(AsyncCheckpointIO):  # type: ignore[misc] # Lightning has no types here
    """Lightning's own class deletes the previous checkpoint at once, while the next one is still a draft."""

    def remove_checkpoint(self, path: str | os.PathLike[str]) -> None:
        private.call_after_saves(self, partial(self.checkpoint_io.remove_checkpoint, path))


def _make_atomic(plugin: Any, atomic_io: _AtomicIO) -> Any:
    """Return the replacement for one of Lightning's own checkpoint plugins. A subclass would lose its behaviour."""
    if type(plugin) in (TorchCheckpointIO, _AtomicIO):
        return atomic_io

    if type(plugin) in (AsyncCheckpointIO, _BackgroundIO):
        plugin.teardown()  # waits for a save that is still running, and raises its error
        inner_plugin = _make_atomic(plugin.checkpoint_io, atomic_io)
        if private.can_save_in_background(plugin):
            return _BackgroundIO(inner_plugin)  # the old wrapper would ignore a new inner plugin

        logger.warning(
            "The training waits for each save, because AsyncCheckpointIO is not safe in this version of Lightning. "
            "To save in the background, use Lightning 2.5.4 or later, and the newest rdzv-core."
        )
        return inner_plugin

    raise TypeError(
        f"AtomicCheckpoints and the plugin {type(plugin).__name__} would both write the checkpoints. "
        "Remove one of them from the Trainer."
    )
