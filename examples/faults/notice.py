"""Saves its step when it gets a notice: the warning before a planned restart or a preemption."""

import time

import torch.distributed as dist

from rdzv_core.worker.checkpoints import Checkpoints


def save(folder):
    if dist.get_rank() == 0:
        (folder / "step").write_text(str(step))
        print(f"saved step {step}", flush=True)


dist.init_process_group("gloo")
checkpoints = Checkpoints("checkpoints", save, every=None)  # no regular saves
print(f"rank {dist.get_rank()} of {dist.get_world_size()} starts after step {checkpoints.step}", flush=True)

for step in range(checkpoints.step + 1, 3001):
    time.sleep(0.1)  # one step of training
    checkpoints.after_step(step)
checkpoints.finish()
