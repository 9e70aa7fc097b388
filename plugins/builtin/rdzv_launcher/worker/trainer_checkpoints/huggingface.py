"""A callback that marks the complete checkpoints of the ``Trainer`` of Transformers."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from rdzv_launcher.worker.huggingface import _calling_trainer
from rdzv_launcher.worker.trainer_checkpoints.marks import checkpoint_of, find_half_written, mark, sync_files
from rdzv_launcher.worker.trainer_checkpoints.shared_folder import require_same_step


class AtomicCheckpoints(TrainerCallback):  # type: ignore[misc] # Transformers has no types here
    """Marks each checkpoint when all of it is on the disk, so that ``latest_checkpoint()`` finds it.

    When the training starts, it checks that all ranks resume from the same step, and deletes half-written checkpoints.

    All ranks need this callback. List it after any callback that adds files to a checkpoint. Keep ``save_total_limit``
    at 3 or more: the trainer deletes old checkpoints before the new one is marked, and the best one counts too.
    """

    def on_train_begin(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        """Compare the ranks' steps. Delete half-written checkpoints, which ``save_total_limit`` would count."""
        import torch  # Transformers can be imported without torch

        # Look before the collective. A rank 0 that was replaced by now would find the save of the live job.
        half_written = []
        if args.process_index == 0:
            half_written = find_half_written(Path(args.output_dir), state.global_step)

        step = torch.tensor([state.global_step], device=args.device)
        require_same_step(_calling_trainer().accelerator.gather(step).tolist())

        for checkpoint in half_written:
            shutil.rmtree(checkpoint)

    def on_save(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        """Mark the checkpoint when all ranks have written their parts to the disk."""
        checkpoint = checkpoint_of(Path(args.output_dir), state.global_step)
        accelerator = _calling_trainer().accelerator
        accelerator.wait_for_everyone()

        # The trainer leaves its files in each host's cache, where a power loss would destroy them.
        if args.local_process_index == 0:
            sync_files(checkpoint)
        accelerator.wait_for_everyone()

        if args.process_index == 0:
            mark(checkpoint)
