"""A callback that marks the complete checkpoints of the ``Trainer`` of Transformers."""

from __future__ import annotations

import logging
import math
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from rdzv_launcher.for_training import TrainingRefused
from rdzv_training.checkpoints import saved_work
from rdzv_training.folders import lookups
from rdzv_training.folders.claim import claim, release, require_newest
from rdzv_training.folders.mounts import Mount, refuse_url_as_path
from rdzv_training.huggingface.files import latest, marks, saves
from rdzv_training.huggingface.files.flaws import WHOLE_FILE, Choice
from rdzv_training.huggingface.resume import adapters
from rdzv_training.huggingface.resume.internals import call_last, calling_trainer, resumed_checkpoint
from rdzv_training.huggingface.resume.weights import repair_loads, restore_loads
from rdzv_training.state.loaders import length
from rdzv_training.trainers import starts
from rdzv_training.trainers.resuming import find_loader
from rdzv_training.trainers.shared_folder import refresh_listing

logger = logging.getLogger("rdzv_core.worker")


class AtomicCheckpoints(TrainerCallback):  # type: ignore[misc] # Transformers has no types here
    """Marks each checkpoint when all of it is on the disk, so that ``latest_checkpoint()`` skips an interrupted save.

    When the training starts, it checks that all ranks resume from the same step, and clears that save away. It refuses
    a training that would lose saved work, such as one that begins at step 0 beside a checkpoint. It leaves the trials
    of ``hyperparameter_search()`` alone.

    It makes a resume and ``load_best_model_at_end`` restore every saved weight, or raise if one has no place. It saves
    what is trained beside an adapter, and lets ``save_total_limit`` delete only after the mark.

    All ranks need this callback. It moves behind the other callbacks, which may add files to a checkpoint.
    """

    _has_begun = False
    """A training has passed the checks, and has not ended."""

    def on_init_end(self, *_: Any, **__: Any) -> None:
        """Repair the trainer's loads."""
        repair_loads()

    def on_train_begin(self, args: Any, state: Any, *_: Any, train_dataloader: Any = None, **__: Any) -> None:
        """Check that all ranks resume from the same step, and that no saved work gets lost. Prepare the folder."""
        import torch  # Transformers can be imported without torch

        repair_loads()  # a callback from add_callback() gets no on_init_end
        trainer = calling_trainer()
        adapters.watch(trainer)
        if state.is_hyper_param_search:  # each trial saves in a subfolder, and none resumes
            return
        _require_resumable(args)
        call_last(trainer, self)
        saves.watch(trainer)

        # Read the folder before the collective. If this rank 0 was replaced by now, it may take the live job's running
        # save for an interrupted one, but then fails in the collective before it deletes anything.
        folder = Path(args.output_dir)
        choice = Choice()
        if args.should_save:  # rank 0; with save_on_each_node, the first rank of each node
            choice = _choose_afresh(folder)
            if args.save_total_limit:
                Mount(folder).refuse_late_uploads("set save_total_limit=None")

        step = torch.tensor([state.global_step], device=args.device)
        starts.require_same_step(lambda: trainer.accelerator.gather(step).tolist())

        # With auto_find_batch_size, the trainer begins again by itself when it runs out of memory.
        is_retry = self._has_begun and args.auto_find_batch_size
        if state.global_step == 0 and not is_retry:  # only at step 0, so that no job that resumes is stranded
            _require_new_start(args, choice)
        self._has_begun = True
        if args.process_index == 0:
            saved_work.begin(folder, state.global_step)
            if args.save_strategy != "no" and claim(folder):
                choice = _choose_afresh(folder)  # the other job may have finished a save that looked interrupted
                require_newest(folder, loaded_step=state.global_step, newest_step=choice.step)
            if state.global_step:
                starts.log_resume(resumed_checkpoint(), state.global_step)

        # If the script has chosen another start, the later checkpoints are its own business.
        if choice.step == state.global_step:
            _prepare_folder(folder, choice, state.global_step)
        elif choice.step is None:
            _prepare_first_save(args, state, choice, find_loader(state, train_dataloader))

    def on_save(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        """Mark the checkpoint when all ranks have written their parts to the disk. Then delete old checkpoints."""
        if state.is_hyper_param_search:
            return
        checkpoint = marks.checkpoint_of(Path(args.output_dir), state.global_step)
        trainer = calling_trainer()
        saves.update_generators(trainer, checkpoint)
        trainer.accelerator.wait_for_everyone()

        # The trainer leaves its files in each host's cache, where a power loss would destroy them.
        if args.local_process_index == 0:
            marks.sync_files(checkpoint)
        trainer.accelerator.wait_for_everyone()

        if args.should_save and lookups.is_folder(checkpoint):  # another callback may have moved it away
            marks.mark(checkpoint)
            _note_save(args, state)
        saves.rotate(trainer)

    def on_train_end(self, args: Any, *_: Any, **__: Any) -> None:
        """Take the repairs off the trainer, which has loaded its best model by now. Leave the folder to other jobs."""
        trainer = calling_trainer()
        saves.undo(trainer)
        adapters.undo(trainer)
        restore_loads()
        release(Path(args.output_dir))
        if args.process_index == 0:
            marks.unmark_start(Path(args.output_dir))
        saved_work.finish(Path(args.output_dir))
        self._has_begun = False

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
            _note_save(args, state)
            saves.rotate(calling_trainer())

    # With enable_jit_checkpoint, the trainer saves in one of these four events, and does not call on_save. Its
    # callback comes before ours. Mark at once, because SIGKILL may follow before the step has ended.
    on_step_begin = on_pre_optimizer_step = on_step_end = on_epoch_end = _mark_save_at_sigterm


def _require_resumable(args: Any) -> None:
    refuse_url_as_path(args.output_dir)
    if args.save_only_model:
        raise TrainingRefused(
            "With save_only_model=True, each restart would reset the optimizer and the schedule. Remove that "
            "argument. To get only the model, call trainer.save_model() after the training."
        )


def _require_new_start(args: Any, choice: Choice) -> None:
    """Raise unless the folder is shared, and has no checkpoint. All ranks call it."""
    folder = Path(args.output_dir)
    if not args.save_on_each_node:
        starts.require_shared(folder, args.world_size)
    if args.should_save:
        checkpoint = marks.checkpoint_of(folder, choice.step) if choice.step else None
        starts.require_no_checkpoint(folder, checkpoint, "resume_from_checkpoint")


def _prepare_first_save(args: Any, state: Any, choice: Choice, loader: Any) -> None:
    """Clear away an interrupted first save, and mark the start, so that a restart can recognize such a save."""
    if args.process_index != 0 or args.save_strategy == "no":
        return
    if args.save_on_each_node:  # the nodes could disagree on the first save, and then no start would succeed
        return

    # The script may have resumed from that save on purpose. It then stays.
    folder = Path(args.output_dir)
    if choice.interrupted_step is not None and choice.interrupted_step > state.global_step:
        _clear_away(folder, choice.interrupted_step, folder / marks.START_FILE)

    steps_per_epoch = math.ceil(length(loader) / args.gradient_accumulation_steps)  # 0 if unknown
    interval = state.save_steps if args.save_strategy == "steps" else steps_per_epoch
    due_step = min(state.global_step + interval, state.max_steps)
    marks.mark_start(folder, due_step)


def _prepare_folder(folder: Path, choice: Choice, step: int) -> None:
    """Clear away an interrupted save after the checkpoint of this step, and mark that checkpoint."""
    marks.unmark_start(folder)  # a kill may have left that mark

    checkpoint = marks.checkpoint_of(folder, step)
    if choice.interrupted_step is not None:  # save_total_limit would count it, and might keep it as the newest
        _clear_away(folder, choice.interrupted_step, checkpoint / WHOLE_FILE)

    # An interrupted save can be recognized only after a marked checkpoint.
    if not choice.is_marked and not choice.cut_files:
        _mark_alone(checkpoint)


def _clear_away(folder: Path, step: int, mark_file: Path) -> None:
    interrupted = marks.checkpoint_of(folder, step)
    if marks.is_older_than_mark(interrupted, mark_file):  # it predates AtomicCheckpoints
        return

    if latest.is_damaged(interrupted):
        marks.delete(interrupted)
    else:
        marks.set_aside(interrupted, step)


def _note_save(args: Any, state: Any) -> None:
    if args.process_index == 0:
        saved_work.note(Path(args.output_dir), state.global_step)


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
