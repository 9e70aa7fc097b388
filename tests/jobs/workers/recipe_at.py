"""Runs a recipe with its checkpoints at another place, on a node that shares no folder with the others.

Its arguments are the recipe, that place, and a folder in which the test has put an empty file for each stop. Rank 0
takes that file and waits for its kill: ``step-N`` after that step, and ``write-N`` in the write of that checkpoint.
"""

import os
import re
import signal
import sys
import tempfile
import threading
from pathlib import Path

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

sys.path.insert(0, str(Path(__file__).parent))
from progress import Progress

signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a fork has the handlers of its launcher
recipe, place, stops = sys.argv[1:]
os.chdir(os.environ["TMPDIR"])
tempfile.tempdir = None
log = Progress()
names = {"__name__": "__main__"}
saved_step = None


def stop_at(stop):
    if os.environ["RANK"] == "0" and Path(stops, stop).exists():
        Path(stops, stop).unlink()
        log.say(stop)
        threading.Event().wait()


def after_step(optimizer, *_):
    weights = (weight.detach() for group in optimizer.param_groups for weight in group["params"])
    whole = (weight.full_tensor() if hasattr(weight, "full_tensor") else weight for weight in weights)
    step = names["checkpoints"].step + 1
    log.say("step", step=step, weights=torch.cat([weight.flatten() for weight in whole]).tolist())
    stop_at(f"step-{step}")


def note_save(event, _):
    global saved_step
    if event == "rdzv_core.bucket.begin":
        saved_step = names["checkpoints"].step


def save(*arguments, real=torch.save, **options):
    real(*arguments, **options)
    stop_at(f"write-{saved_step}")


register_optimizer_step_post_hook(after_step)
sys.addaudithook(note_save)
torch.save = save
sys.argv = [recipe]
exec(re.sub(r'Checkpoints\("[\w-]+"', f"Checkpoints({place!r}", Path(recipe).read_text()), names)
