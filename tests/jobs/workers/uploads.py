"""Trains with ``Checkpoints`` at a URL. Only rank 0 writes a file, and each life saves first at its second step."""

import argparse
import itertools
import os
import threading
import time

from progress import Progress

from rdzv_core.worker.checkpoints import Checkpoints

parser = argparse.ArgumentParser()
parser.add_argument("url")
parser.add_argument("--every", type=int, default=2)
parser.add_argument("--wait-at", type=int, help="in the first life, make no further step after this one")
parser.add_argument("--hang-in-write", action="store_true")
arguments = parser.parse_args()

progress = Progress()
if os.environ["WORLD_SIZE"] != "1":
    import torch.distributed

    torch.distributed.init_process_group("gloo")


def save(folder):
    if os.environ["RANK"] == "0":
        (folder / "state").write_text(str(step))
    progress.say("wrote", step=step)
    if arguments.hang_in_write:
        threading.Event().wait()


checkpoints = Checkpoints(arguments.url, save, every=arguments.every)
progress.say("resumed", step=checkpoints.step)
for step in itertools.count(checkpoints.step + 1):
    time.sleep(0.02)
    checkpoints.after_step(step)
    progress.say("step", step=step)
    if progress.life == 0 and step == arguments.wait_at:
        threading.Event().wait()
