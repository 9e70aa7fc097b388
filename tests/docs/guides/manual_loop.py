"""Runs the loop of ``docs/resumable.md`` as it is printed, and prints the final weights of each job as JSON.

    python -m tests.docs.guides.manual_loop FOLDER "random 2:4 1" ...

That job has random numbers. It begins with two ranks, is preempted after step 4, and ends with one rank.
A "plain" job has no random numbers, and an "unchanged" job is a random one without our three lines.
"""

from __future__ import annotations

import json
import os
import re
import sys
import traceback
import warnings
from pathlib import Path

import torch
import torch._dynamo  # an optimizer imports it, and the forks need not repeat that
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

from rdzv_core import worker
from tests.docs.guides.reader import blocks

[LISTING] = blocks("docs/resumable.md", "Checkpoints")
EPOCHS, GLOBAL_BATCH = 3, 6
DATASET = [torch.tensor([index / 18, index % 3]) for index in range(18)]
"""Three steps in each epoch."""


class PreemptedError(Exception):
    pass


def without_our_lines(source: str) -> str:
    source = re.sub(r"(?m)^checkpoints = .*", "", source)
    return source.replace("checkpoints.epochs", "range").replace("checkpoints.enumerate", "enumerate")


def run_rank(rank: int, world: int, kind: str, last_step: int | None) -> None:
    torch.manual_seed(0)
    dropout = torch.nn.Dropout(0.0 if kind == "plain" else 0.5)
    layers = torch.nn.Sequential(torch.nn.Linear(2, 8), dropout, torch.nn.Linear(8, 1))
    model = torch.nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.5)

    def train(batch: torch.Tensor) -> None:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()

    def stop(**_: object) -> None:
        raise PreemptedError

    names = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "train": train}
    names |= {"DataLoader": DataLoader, "DistributedSampler": DistributedSampler, "dataset": DATASET}
    names |= {"EPOCHS": EPOCHS, "BATCH": GLOBAL_BATCH // world, "evaluate": lambda: torch.rand(1)}
    worker.notice = lambda: "a notice" if names["checkpoints"].step == last_step else None
    worker.saved = stop

    try:
        exec(without_our_lines(LISTING.text) if kind == "unchanged" else LISTING.text, names)
    except PreemptedError:
        return
    assert last_step is None, "the job has passed its preemption"
    if rank == 0:
        Path("weights").write_text(json.dumps(torch.nn.utils.parameters_to_vector(model.parameters()).tolist()))


def fork_rank(store: Path, rank: int, world: int, *arguments: object) -> int:
    if pid := os.fork():
        return pid
    try:
        dist.init_process_group("gloo", init_method=store.as_uri(), rank=rank, world_size=world)
        run_rank(rank, world, *arguments)
        dist.barrier()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def run_job(folder: Path, words: str) -> list[float]:
    folder.mkdir()
    os.chdir(folder)
    kind, *starts = words.split()

    for number, start in enumerate(starts):
        world, _, last_step = start.partition(":")
        arguments = (int(world), kind, int(last_step) if last_step else None)
        pids = [fork_rank(folder / f"store-{number}", rank, *arguments) for rank in range(int(world))]
        assert not any(os.waitpid(pid, 0)[1] for pid in pids)
    return json.loads(Path("weights").read_text())


if __name__ == "__main__":
    warnings.filterwarnings("ignore", "This DataLoader will create")  # on a small machine
    print(json.dumps([run_job(Path(sys.argv[1], str(number)), job) for number, job in enumerate(sys.argv[2:])]))
