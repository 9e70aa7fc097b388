"""A worker that ends as the file ``ending`` says, in the folder ``SCENE``. It needs no torch."""

import os
import sys
import time
from pathlib import Path

from rdzv_core import worker

LONG_SAVE = 35
"""Seconds: longer than a last call, a notice, or a pod's grace period."""


def say(text):
    """Add a line to the file ``said``, which all workers share."""
    with (scene / "said").open("a") as file:
        file.write(f"{text}\n")


def read(name):
    return (scene / name).read_text() if (scene / name).exists() else ""


scene, rank, step = Path(os.environ["SCENE"]), os.environ["RANK"], 0
while not (ending := read("ending")):
    step += 1
    worker.progress(step)
    if worker.notice():
        time.sleep(1)
        say("saved")
        worker.saved(wait=True)
    if step == 5:
        say(f"trains as {rank} of {os.environ['WORLD_SIZE']}")
    time.sleep(0.2)

if ending == "hopeless":
    sys.exit("This program fails at each start.")
if rank == "0":
    time.sleep(LONG_SAVE if ending == "long save" else 3)
    if ending == "save always fails" or (ending == "save fails once" and "save failed" not in read("said")):
        say("save failed")
        sys.exit("The disk is full.")
    say("model written")
