"""Saves with ``Checkpoints`` in the folder ``checkpoints`` of a disk. Each disk has the same path on its node."""

import argparse
import itertools
import os
import time

from progress import Progress

from rdzv_core.worker.checkpoints import Checkpoints

parser = argparse.ArgumentParser()
parser.add_argument("--every", type=int)
arguments = parser.parse_args()

progress = Progress()
os.chdir(os.environ["RDZV_TEST_DISK"])  # with /proc/self/cwd, that replaces a mount, which would need root
checkpoints = Checkpoints(
    "/proc/self/cwd/checkpoints", lambda folder: (folder / "state").touch(), every=arguments.every
)

for step in itertools.count(checkpoints.step + 1):
    time.sleep(0.02)
    checkpoints.after_step(step)
    progress.say("step", step=step, life=progress.life)
