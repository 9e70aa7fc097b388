"""The training of ``like_nccl.py`` with a call in each step, a save at a notice, and faults that files order.

It notes its steps in ``steps/ROUND/RANK`` of its folder, and ends at the step that the file ``last`` names.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

from like_nccl import BATCH, WEIGHTS, all_reduce, connect, gradient, in_a_collective, learn, write_whole

from rdzv_core import worker

PACE, SAVE_EVERY = 0.1, 5

folder, node = Path(sys.argv[1]), os.environ["RDZV_TEST_NODE"]
rank, world, number = (int(os.environ[name]) for name in ("RANK", "WORLD_SIZE", "RDZV_ROUND"))
here, checkpoint = folder / "steps" / str(number), folder / "checkpoint"


def note(*words: object) -> None:
    with (here / str(rank)).open("a") as file:
        file.write(" ".join(map(str, words)) + "\n")


def wait_while(name: str) -> None:
    while (here / name).exists():
        time.sleep(0.02)


def obey_orders() -> None:
    if (here / f"raise-{rank}").exists():
        raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
    wait_while(f"hang-{rank}")
    os.listdir(folder / "data")


here.mkdir(exist_ok=True)
note(node, os.getpid(), os.environ["TORCHELASTIC_RESTART_COUNT"])
worker.notice()
wait_while("hold")
with in_a_collective():
    peers = connect(here, rank, world)
    step, weights = json.loads(checkpoint.read_text()) if checkpoint.exists() else (0, [0.5] * WEIGHTS)
    all_reduce(peers, rank, [])  # all have read it
while not (folder / "last").exists() or step < int((folder / "last").read_text()):
    obey_orders()
    mine = [*gradient(weights, step, range(rank, BATCH, world)), worker.notice() is not None]
    with in_a_collective():
        *total, notices = all_reduce(peers, rank, mine)
    step, weights = step + 1, learn(weights, total)
    worker.progress(step, work=PACE)
    note(step, time.monotonic())
    if rank == 0 and (notices or step % SAVE_EVERY == 0):
        write_whole(checkpoint, json.dumps([step, weights]))
    if notices:
        (here / "saves").touch()
        wait_while("slow-save")
        worker.saved(wait=True)
    time.sleep(PACE)
if rank == 0:
    write_whole(folder / "model", json.dumps(weights))
