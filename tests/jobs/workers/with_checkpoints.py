"""Trains with ``Checkpoints`` on a card. Each rank saves a part in the background, and loads the parts of all ranks."""

import argparse
import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
import torch.distributed as dist
from cards import Gpu, StandIn
from progress import Progress

from rdzv_core.worker.checkpoints import Checkpoints

parser = argparse.ArgumentParser()
parser.add_argument("--folder", type=Path, required=True)
parser.add_argument("--card", type=int, required=True)
parser.add_argument("--stand-in", action="store_true")
arguments = parser.parse_args()

progress = Progress()
card = (StandIn if arguments.stand_in else Gpu)(arguments.card, arguments.folder)
writer = ThreadPoolExecutor(1)


def save(folder):
    return writer.submit(torch.save, state.cpu(), folder / f"rank-{dist.get_rank()}.pt")


checkpoints = Checkpoints(arguments.folder / "checkpoints", save, every=7)
if checkpoints.latest:
    parts = [torch.load(path).item() for path in checkpoints.latest.glob("*.pt")]
    progress.say("loaded", parts=parts.count(checkpoints.step))

for step in itertools.count(checkpoints.step + 1):
    card.add_up(torch.ones(1).to(card.device))
    state = torch.tensor(step).to(card.device)
    time.sleep(0.1)
    progress.say("step", step=step, life=progress.life)
    checkpoints.after_step(step)
