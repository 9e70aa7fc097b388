"""Runs the FSDP2 recipe with a larger state and longer steps, and writes down each step."""

import argparse
import os
import re
import signal
import sys
import time
from concurrent.futures import Future
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
from progress import Progress

from rdzv_core import worker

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
ballast = {f"ballast-{os.environ['RANK']}-{index}": torch.rand(250_000) for index in range(given.megabytes)}
real_async_save = dcp.async_save
real_progress = worker.progress


def async_save(state, **options):
    if given.saves == "background":
        return real_async_save(state | ballast, **options)

    dcp.save(state | ballast, **options)
    finished = Future()
    finished.set_result(None)
    return finished


def progress(step=None, **options):
    real_progress(step, **options)
    if step is not None:
        log.say("step", step=step, life=log.life)
        time.sleep(given.gpu_seconds)


dcp.async_save = async_save
worker.progress = progress
sys.argv = [str(RECIPE), str(10**8)]  # the benchmark ends the job
source, replaced = re.subn(r"(?m)^SAVE_EVERY = \S+", f"SAVE_EVERY = {given.every}", RECIPE.read_text())
assert replaced == 1
exec(compile(source, RECIPE, "exec"), {"__name__": "__main__"})
