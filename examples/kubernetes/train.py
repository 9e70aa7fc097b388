"""Fit a line on as many nodes as there are. Each round starts from the newest checkpoint."""

import argparse
import tempfile
import time

import torch
import torch.distributed as dist

from rdzv_core.worker.checkpoints import Checkpoints

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=3000)
parser.add_argument(
    "--checkpoint",
    default=f"{tempfile.gettempdir()}/checkpoint.pt",
    help="the checkpoints go into CHECKPOINT.d, which is a folder that all nodes share, or a bucket's URL",
)
arguments = parser.parse_args()

dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()


def save(folder):
    if rank == 0:
        torch.save((step, weights.detach()), folder / "checkpoint.pt")
    print(f"step {step} on {world} workers: loss {loss.item():.3f}", flush=True)


checkpoints = Checkpoints(f"{arguments.checkpoint}.d", save, every=10)
done, weights = 0, torch.zeros(8)
if checkpoints.latest:
    done, weights = torch.load(checkpoints.latest / "checkpoint.pt")

weights.requires_grad_()
print(f"rank {rank} of {world} starts after step {done}", flush=True)

for step in range(done + 1, arguments.steps + 1):
    torch.manual_seed((step * 0x9E3779B9 + rank) % 2**32)  # no seed repeats after a node has left
    inputs = torch.randn(64, 8)
    loss = (inputs @ weights - inputs @ torch.arange(8.0)).square().mean()
    (gradient,) = torch.autograd.grad(loss, weights)
    dist.all_reduce(gradient)
    weights.data -= 0.001 * gradient / world
    time.sleep(0.1)  # so that you can watch
    checkpoints.after_step(step)  # saves when that is due, and before a planned restart or a preemption
checkpoints.finish()

dist.destroy_process_group()
