"""Two ranks check a trainer's folder in several ways, and write down each error."""

import json
import multiprocessing
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from rdzv_training.trainers import starts

# The folders of the two ranks, the trainer's world size, and whether rank 1 stays outside the check.
SCENES = {
    "shared": (["run", "run"], 2, False),
    "own disks": (["one", "other"], 2, False),
    "a trainer for each rank": (["one", "other"], 1, False),
    "an uncounted rank": (["one", "other"], 2, True),
}


def gather_steps():
    dist.all_reduce(torch.zeros(1))
    return [0, 0]


def start(rank, folders, world_size, is_uncounted):
    if is_uncounted and rank == 1:
        gather_steps()
    else:
        starts.require_same_step(gather_steps)
        starts.require_shared(Path(folders[rank]), world_size)


def work(rank):
    errors = {}
    for name, scene in SCENES.items():
        store = dist.FileStore(f"store of {name}", 2)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=2, timeout=timedelta(seconds=60))
        try:
            start(rank, *scene)
        except RuntimeError as error:
            errors[name] = f"{type(error).__name__}: {error}"
        dist.barrier()
        dist.destroy_process_group()
    Path(f"rank-{rank}.json").write_text(json.dumps(errors))


processes = [multiprocessing.get_context("fork").Process(target=work, args=(rank,)) for rank in range(2)]
for process in processes:
    process.start()
for process in processes:
    process.join()
