"""In the first round, rank 1 hangs while it loads its fifth batch."""

import os
import time

import torch
import torch.distributed as dist


def load_batch(step):
    if step == 5 and dist.get_rank() == 1 and os.environ["RDZV_ROUND"] == "1":
        time.sleep(3600)  # as if a file server did not answer
    return torch.ones(1)


dist.init_process_group("gloo")
for step in range(1, 11):
    dist.all_reduce(load_batch(step))
if dist.get_rank() == 0:
    print("finished")
dist.destroy_process_group()
