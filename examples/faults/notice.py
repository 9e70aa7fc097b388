"""Saves its step when it gets a notice: the warning before a planned restart or a preemption."""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist

from rdzv_core import worker

dist.init_process_group("gloo")
os.listdir(".")  # on NFS, this shows what other nodes have just saved
done = int(Path("checkpoint").read_text()) if os.path.exists("checkpoint") else 0
print(f"rank {dist.get_rank()} of {dist.get_world_size()} starts after step {done}", flush=True)

for step in range(done + 1, 3001):
    time.sleep(0.1)  # one step of training

    notices = torch.tensor(int(worker.notice() is not None))
    dist.all_reduce(notices)  # so that all workers decide alike
    if notices:
        if dist.get_rank() == 0:
            Path("checkpoint.tmp").write_text(str(step))
            os.replace("checkpoint.tmp", "checkpoint")
            print(f"saved step {step}", flush=True)
        worker.saved(wait=True)  # until the launcher stops this worker
