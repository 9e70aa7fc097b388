"""A callback that marks the complete checkpoints of the ``Trainer`` of Transformers."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from rdzv_launcher.worker.resumes.huggingface.internals import calling_trainer
from rdzv_launcher.worker.resumes.huggingface.weights import repair_loads, restore_loads
from rdzv_launcher.worker.trainer_checkpoints.huggingface import latest, marks
from rdzv_launcher.worker.trainer_checkpoints.huggingface.flaws import Choice
from rdzv_launcher.worker.trainer_checkpoints.shared_folder import (
    refresh_listing,
    require_same_step,
    warn_of_starting_over,
)

logger = logging.getLogger("rdzv_core.worker")


class AtomicCheckpoints(TrainerCallback):  # type: ignore[misc] # Transformers has no types here
    """Marks each checkpoint when all of it is on the disk, so that ``latest_checkpoint()`` skips an interrupted save.

    When the training starts, it checks that all ranks resume from the same step, and deletes that interrupted save.
    It warns if the training begins at step 0 beside a complete checkpoint.

    It makes a resume and ``load_best_model_at_end`` restore every saved weight, or raise if one has no place.

    All ranks need this callback. List it after any callback that adds files to a checkpoint.
    """

    def on_init_end(self, *_: Any, **__: Any) -> None:
        """Repair the trainer's loads."""
        repair_loads()

    def on_train_begin(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        """Check that all ranks resume from the same step, and prepare the folder for the next save.

        If they resume from the latest complete checkpoint, delete an interrupted save after it, and mark the
        checkpoint as complete if it is unmarked and no file is cut short.
        """
        import torch  # Transformers can be imported without torch

        repair_loads()  # a callback from add_callback() gets no on_init_end

        # Read the folder before the collective. If this rank 0 was replaced by now, it may take the live job's running
        # save for an interrupted one, but then fails in the collective before it deletes anything.
        folder = Path(args.output_dir)
        choice = Choice()
        if args.should_save:  # rank 0; with save_on_each_node, the first rank of each node
            choice = _choose_afresh(folder)

        step = torch.tensor([state.global_step], device=args.device)
        require_same_step(calling_trainer().accelerator.gather(step).tolist())

        if choice.step is None:
            return
        checkpoint = marks.checkpoint_of(folder, choice.step)

        # If the script has chosen another start, the later checkpoints are its own business.
        if choice.step != state.global_step:
            if state.global_step == 0:
                warn_of_starting_over(checkpoint, "resume_from_checkpoint")
            return

        if choice.interrupted_step is not None:  # save_total_limit would count it, and might keep it as the newest
            interrupted = marks.checkpoint_of(folder, choice.interrupted_step)
            if not marks.is_older_than_mark(interrupted, checkpoint):  # otherwise it predates AtomicCheckpoints
                marks.delete(interrupted)

        # An interrupted save can be recognized only after a marked checkpoint.
        if not choice.is_marked and not choice.cut_files:
            _mark_alone(checkpoint)

    def on_save(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        """Mark the checkpoint when all ranks have written their parts to the disk."""
        checkpoint = marks.checkpoint_of(Path(args.output_dir), state.global_step)
        accelerator = calling_trainer().accelerator
        accelerator.wait_for_everyone()

        # The trainer leaves its files in each host's cache, where a power loss would destroy them.
        if args.local_process_index == 0:
            marks.sync_files(checkpoint)
        accelerator.wait_for_everyone()

        if args.should_save:
            marks.mark(checkpoint)

    def on_train_end(self, *_: Any, **__: Any) -> None:
        """Take the repair off the trainer, which has loaded its best model by now."""
        restore_loads()

    def _mark_save_at_sigterm(self, args: Any, state: Any, control: Any, *_: Any, **__: Any) -> None:
        """If the trainer has just saved at SIGTERM, by ``enable_jit_checkpoint``, mark that checkpoint as complete.

        Do not wait for the other ranks, because only some of them may have got the signal.
        """
        may_have_saved = control.should_training_stop and getattr(args, "enable_jit_checkpoint", False)
        if not may_have_saved or not args.should_save:
            return

        checkpoint = marks.checkpoint_of(Path(args.output_dir), state.global_step)
        if marks.lacks_only_mark(checkpoint):
            _mark_alone(checkpoint)

    # With enable_jit_checkpoint, the trainer saves in one of these four events, and does not call on_save. Its
    # callback comes before ours. Mark at once, because SIGKILL may follow before the step has ended.
    on_step_begin = on_pre_optimizer_step = on_step_end = on_epoch_end = _mark_save_at_sigterm


def _choose_afresh(folder: Path) -> Choice:
    """Choose the checkpoint to resume from, as ``latest_checkpoint()`` does.

    On FUSE, look again at an interrupted save with a fresh listing, because the caller may delete it.
    """
    mount = refresh_listing(folder)
    choice = latest.choose_in(folder, mount)
    if choice.interrupted_step is not None and mount.refresh(marks.checkpoint_of(folder, choice.interrupted_step)):
        return latest.choose_in(folder, mount)
    return choice


def _mark_alone(checkpoint: Path) -> None:
    """Mark a checkpoint that we have not seen through its save. It may belong to another user."""
    try:
        marks.sync_files(checkpoint)
        marks.mark(checkpoint)
    except OSError as error:
        logger.warning("Cannot mark %s as complete: %s", checkpoint, error)
