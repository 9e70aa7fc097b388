"""Runs short DDP jobs that free their process group right after ``finish()``, and prints how each worker ends.

All threads share one core, as on a busy host. So a thread of gloo often runs only after the main thread has gone on.
"""

import json
import os
import signal
import sys
from pathlib import Path

import torch
import torch._dynamo  # DDP imports it, and the forks need not repeat that
import torch.distributed as dist

from rdzv_core.worker.checkpoints import Checkpoints

JOBS = 100
DEADLINE = 60


def train(folder: Path, rank: int) -> None:
    dist.init_process_group("gloo", init_method=(folder / "store").as_uri(), rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))

    # No backward pass: its collective can cause the same hang, with or without us.
    checkpoints = Checkpoints(folder, lambda target: torch.save(model.state_dict(), target / str(rank)), every=1)
    checkpoints.after_step(1)
    with torch.inference_mode(sys.argv[2] == "inference"):
        checkpoints.finish()
    dist.destroy_process_group()


def start_worker(folder: Path, rank: int) -> int:
    pid = os.fork()
    if pid == 0:
        signal.alarm(DEADLINE)
        train(folder, rank)
        os._exit(0)
    return pid


if __name__ == "__main__":
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    statuses = []
    while len(statuses) < 2 * JOBS and not any(statuses):
        job_folder = Path(sys.argv[1], str(len(statuses)))
        job_folder.mkdir()
        workers = [start_worker(job_folder, rank) for rank in range(2)]
        statuses += [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in workers]
    print(json.dumps(statuses))
