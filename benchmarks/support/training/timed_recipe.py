"""Runs the FSDP2 recipe with a larger state and longer steps, and writes down each step."""

import argparse
import os
import re
import signal
import sys
import time
from pathlib import Path

import torch
from progress import Progress

from rdzv_core import worker
from rdzv_training.plain.copies import Buffers

RECIPE = Path(__file__).parents[3] / "examples/recipes/fsdp2.py"

parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path)
parser.add_argument("--saves", choices=("blocking", "background"), required=True)
parser.add_argument("--every", type=int, required=True, help="the recipe's SAVE_EVERY")
parser.add_argument("--megabytes", type=int, required=True, help="added to the state of each worker")
parser.add_argument("--gpu-seconds", type=float, required=True)
given = parser.parse_args()
os.chdir(given.folder)
signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a fork has the handlers of its launcher

log = Progress()
generator = torch.Generator().manual_seed(int(os.environ["RANK"]))  # equal tensors would be stored only once
ballast = [torch.rand(250_000, generator=generator) for _ in range(given.megabytes)]
real_progress = worker.progress
last_step = None


def progress(step=None, **options):
    global last_step
    real_progress(step, **options)
    if step not in (None, last_step):  # a save reports its step again
        last_step = step
        log.say("step", step=step, life=log.life)
        time.sleep(given.gpu_seconds)


if given.saves == "blocking":
    Buffers.copy = lambda *_: None  # as without memory for the copy
worker.progress = progress
sys.argv = [str(RECIPE), str(10**8)]  # the benchmark ends the job
source, intervals = re.subn(r"(?m)^SAVE_EVERY = \S+", f"SAVE_EVERY = {given.every}", RECIPE.read_text())
source, dicts = re.subn(r"(?m)^state = \{", 'state = {"ballast": ballast, ', source)
assert intervals == dicts == 1
exec(compile(source, RECIPE, "exec"), {"__name__": "__main__", "ballast": ballast})
