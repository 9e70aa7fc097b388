"""Fit a line on as many nodes as there are. It needs no shared disk: each round starts from the newest checkpoint."""

import argparse
import os
import tempfile
import time
from pathlib import Path

import torch
import torch.distributed as dist

from rdzv_core import worker

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=3000)
parser.add_argument("--checkpoint", type=Path, default=Path(tempfile.gettempdir(), "checkpoint.pt"))
arguments = parser.parse_args()

dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()

# A checkpoint is a step and the weights. Each node has its own, and a new node has none, so all take the newest.
own_checkpoint = (0, torch.zeros(8))
os.listdir(arguments.checkpoint.parent)  # on NFS, this shows what other nodes have just saved
if arguments.checkpoint.exists():
    own_checkpoint = torch.load(arguments.checkpoint, weights_only=True)
checkpoints = [None] * world
dist.all_gather_object(checkpoints, own_checkpoint)
done, weights = max(checkpoints, key=lambda checkpoint: checkpoint[0])

weights.requires_grad_()
torch.manual_seed(done * world + rank)
print(f"rank {rank} of {world} starts after step {done}", flush=True)

for step in range(done + 1, arguments.steps + 1):
    inputs = torch.randn(64, 8)
    loss = (inputs @ weights - inputs @ torch.arange(8.0)).square().mean()
    (gradient,) = torch.autograd.grad(loss, weights)
    dist.all_reduce(gradient)
    weights.data -= 0.001 * gradient / world
    time.sleep(0.1)  # so that you can watch
    worker.progress(step)

    # A notice is the warning before a planned restart or a preemption. All workers must act on it in the same step.
    has_notice = torch.tensor(int(worker.notice() is not None))
    dist.all_reduce(has_notice)

    must_save = has_notice or step % 10 == 0
    if must_save and os.environ["LOCAL_RANK"] == "0":  # one worker of each node
        draft = arguments.checkpoint.with_suffix(f".{rank}")  # renamed when complete: a kill leaves no half checkpoint
        with draft.open("wb") as file:
            torch.save((step, weights.detach()), file)
            file.flush()
            os.fsync(file.fileno())  # so that the checkpoint survives a power loss
        draft.replace(arguments.checkpoint)
        print(f"step {step} on {world} workers: loss {loss.item():.3f}", flush=True)
    if has_notice:
        worker.saved(wait=True)  # until the launcher stops this worker

dist.destroy_process_group()
