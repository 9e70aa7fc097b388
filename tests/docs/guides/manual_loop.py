"""Runs the loop of ``docs/resumable.md`` as it is printed, and prints the final weights of each job as JSON.

    python -m tests.docs.guides.manual_loop FOLDER "random 2:4 1" ...

That job has random numbers. It begins with two ranks, is preempted after step 4, and ends with one rank.
"""

from __future__ import annotations

import json
import os
import sys
import traceback
import warnings
from pathlib import Path

import torch
import torch._dynamo  # an optimizer imports it, and the forks need not repeat that
import torch.distributed as dist

from rdzv_core import worker
from tests.docs.guides.reader import blocks

PAGE = "docs/resumable.md"
SOURCE = "".join(block.text for title in ("Checkpoints", "The data loader position") for block in blocks(PAGE, title))
(SAMPLE_SEED,) = blocks(PAGE, "Random numbers")
SIZES = {"SEED": 7, "EPOCHS": 3, "GLOBAL_BATCH": 6}


class PreemptedError(Exception):
    pass


class Augmented(torch.utils.data.Dataset):
    """Three steps in each epoch, and two samples that are left over."""

    def __init__(self, noise: float) -> None:
        self._noise = noise

    def __len__(self) -> int:
        return 20

    def __getitem__(self, index: int) -> torch.Tensor:
        exec(SAMPLE_SEED.text, {"torch": torch, "self": self, "index": index, **SIZES})
        return torch.tensor([index / 20, index % 3]) + self._noise * torch.rand(2)


def run_rank(rank: int, world: int, share_of_chance: float, last_step: int | None) -> None:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(2, 8), torch.nn.Dropout(share_of_chance), torch.nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.5)

    def train(batch: torch.Tensor) -> None:
        optimizer.zero_grad()
        (model(batch).square().mean() / world).backward()
        for parameter in model.parameters():
            dist.all_reduce(parameter.grad)
        optimizer.step()

    def stop(**_: object) -> None:
        raise PreemptedError

    names = {"torch": torch, "model": model, "optimizer": optimizer, "scheduler": scheduler, **SIZES}
    names |= {"rank": rank, "world": world, "dataset": Augmented(share_of_chance)}
    names |= {"train": train, "end_epoch": scheduler.step}
    worker.notice = lambda: "a notice" if names["step"] == last_step else None
    worker.saved = stop

    try:
        exec(SOURCE, names)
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
        arguments = (int(world), 0.5 if kind == "random" else 0.0, int(last_step) if last_step else None)
        pids = [fork_rank(folder / f"store-{number}", rank, *arguments) for rank in range(int(world))]
        assert not any(os.waitpid(pid, 0)[1] for pid in pids)
    return json.loads(Path("weights").read_text())


if __name__ == "__main__":
    warnings.filterwarnings("ignore", "This DataLoader will create")  # on a small machine
    print(json.dumps([run_job(Path(sys.argv[1], str(number)), job) for number, job in enumerate(sys.argv[2:])]))
