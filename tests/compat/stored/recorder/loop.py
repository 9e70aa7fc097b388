"""One rank of a job with ``Checkpoints``, whose folder or URL is the argument. The job dies in the save of step 15."""

import os
import sys

import torch.distributed as dist

from rdzv_core.worker.checkpoints import Checkpoints

dist.init_process_group("gloo")
rank = dist.get_rank()


def save(folder):
    (folder / f"rank-{rank}.txt").write_text(f"step {step}")
    if step == 15:
        dist.barrier()
        os._exit(0)


checkpoints = Checkpoints(sys.argv[1], save, every=None)
for step in (5, 10, 15):
    checkpoints.save(step)
    if step == 5:
        checkpoints.copy_latest("milestones")
    if step == 5 and rank == 0:
        with checkpoints.open("best.txt", "wb") as file:
            file.write(b"step 5")
