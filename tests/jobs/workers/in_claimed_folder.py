"""Trains three steps with ``Checkpoints``, and waits only ``--patience`` seconds for another job in its folder."""

import argparse
import os
import threading

from progress import Progress

from rdzv_core import worker
from rdzv_core.worker.checkpoints import Checkpoints
from rdzv_training.folders import claim

worker.progress(pause=120)  # the import may take longer than the test's timeouts

import torch.distributed as dist  # noqa: E402

parser = argparse.ArgumentParser()
parser.add_argument("--checkpoints", required=True)
parser.add_argument("--patience", type=float, required=True)
arguments = parser.parse_args()
claim.PATIENCE_SECONDS = arguments.patience

progress = Progress()
dist.init_process_group("gloo")
for _ in range(3):  # stall_timeout would spare the first steps
    worker.progress()

checkpoints = Checkpoints(arguments.checkpoints, lambda folder: (folder / "model").touch(), every=1)
for step in range(checkpoints.step + 1, 4):
    checkpoints.after_step(step)
    if os.environ.get("HANGS") and progress.life == 0 and dist.get_rank() == 0:
        threading.Event().wait()
checkpoints.finish()
dist.destroy_process_group()
