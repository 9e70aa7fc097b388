"""The training loop of recovery/next_step.py: DDP, AdamW and checkpoints. It knows nothing of rdzv-core."""

import os
import signal
import time
from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel


def mark(what: str) -> None:
    print(f"mark {what} {time.time()}\n", end="")


def wait_if_like_nccl() -> None:
    """Call it when gloo has lost a peer. NCCL would wait on in native code, where no signal handler of Python runs."""
    if os.environ["LIKE_NCCL"] == "True":
        if callable(signal.getsignal(signal.SIGTERM)):
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
        time.sleep(3600)


def train(build: Callable[[], nn.Module], loss_of: Callable[[nn.Module], torch.Tensor]) -> None:
    mark("imports")
    dist.init_process_group("gloo")
    model = DistributedDataParallel(build())
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    mark("model")
    step = 0
    if os.path.exists("checkpoint"):
        step, weights, moments = torch.load("checkpoint")
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    while True:
        optimizer.zero_grad()
        try:
            loss_of(model).backward()
        except RuntimeError:
            wait_if_like_nccl()
            raise
        optimizer.step()
        step += 1
        mark("step")
        if step % 10 == 0 and dist.get_rank() == 0:
            torch.save((step, model.state_dict(), optimizer.state_dict()), "checkpoint.new")
            os.replace("checkpoint.new", "checkpoint")
        time.sleep(float(os.environ["GPU_SECONDS"]))
