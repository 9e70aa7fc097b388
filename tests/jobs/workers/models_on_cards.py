"""Trains with one of torch's ways to spread a model. The first worker on card 1 pauses when the file ``fault`` exists.

With ``--model=ddp`` that is before its constructor, where NCCL has not connected yet.
"""

from __future__ import annotations

import argparse
import itertools
import time
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist
from cards import Gpu
from progress import Progress
from torch import nn

WIDTH, PACE, FOR_EVER = 8, 0.2, 3600
Step = Callable[[torch.Tensor], object]


def ddp(layer: nn.Module) -> Step:
    model = nn.parallel.DistributedDataParallel(layer)
    return lambda batch: model(batch).sum().backward()


def fsdp(layer: nn.Module) -> Step:
    from torch.distributed.fsdp import fully_shard

    fully_shard(layer)
    return lambda batch: layer(batch).sum().backward()


def pipeline(layer: nn.Module) -> Step:
    """Two stages, with the calls of torch's schedules. Those need arithmetic on the card to exchange their shapes."""
    rank = dist.get_rank()
    for _ in range(2):  # as at the start of any real job
        dist.barrier()

    def transfer(how: Callable[..., object], values: torch.Tensor) -> torch.Tensor:
        for work in dist.batch_isend_irecv([dist.P2POp(how, values, 1 - rank)]):
            work.wait()
        return values

    def first_stage(batch: torch.Tensor) -> None:
        outputs = layer(batch)
        transfer(dist.isend, outputs.detach())
        outputs.backward(transfer(dist.irecv, torch.empty_like(batch)))

    def last_stage(batch: torch.Tensor) -> None:
        inputs = transfer(dist.irecv, torch.empty_like(batch)).requires_grad_()
        layer(inputs).sum().backward()
        transfer(dist.isend, inputs.grad)

    return last_stage if rank else first_stage


MODELS = {"ddp": ddp, "fsdp": fsdp, "pipeline": pipeline}


def pause(computes: float, progress: Progress) -> None:
    """Compute for so many seconds, as in a slow evaluation. With 0, hang."""
    time.sleep(0 if computes else FOR_EVER)
    end = time.monotonic() + computes
    while time.monotonic() < end:
        torch.rand(200, 200).inverse()
    progress.say("computed")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--card", type=int, required=True)
    parser.add_argument("--model", choices=MODELS, required=True)
    parser.add_argument("--computes", type=float, default=0.0, metavar="SECONDS")
    arguments, progress = parser.parse_args(), Progress()
    card = Gpu(arguments.card, arguments.folder, connects=arguments.model != "ddp")
    trigger, is_due = arguments.folder / "fault", arguments.card == 1 and progress.life == 0
    if arguments.model == "ddp":
        __import__("torch._dynamo")  # the constructor would, and take seconds
        progress.say("step", step=-1, life=0)
        if is_due:
            pause(arguments.computes, progress)
            is_due = False
    train = MODELS[arguments.model](nn.Linear(WIDTH, WIDTH, bias=False).to(card.device))
    batch = torch.ones(4, WIDTH).to(card.device)
    for step in itertools.count():
        train(batch)
        batch.sum().item()
        progress.say("step", step=step, life=progress.life)
        if is_due and trigger.exists():
            pause(arguments.computes, progress)
            is_due = False
        time.sleep(PACE)


if __name__ == "__main__":
    main()
