"""Runs a recipe as it is, writes down the samples and weights of each step, and stops it where the test says.

Its arguments are the recipe, a folder to work in, and the stops. ``tear:STEP:RANK`` kills that rank in the middle of
the checkpoint after that step. ``hold:STEP:WORLD`` makes a world of that size wait after that step, once.
``notice:STEP`` makes all wait after that step until they have a notice. ``async_save`` writes only when the script
waits for it, as on a very slow disk.
"""

import io
import os
import runpy
import signal
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed.checkpoint as dcp
from torch.optim.optimizer import register_optimizer_step_post_hook

sys.path.insert(0, str(Path(__file__).parent))
from progress import Progress

from rdzv_core import worker

signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a fork has the handlers of its launcher
recipe, folder, *stops = sys.argv[1:]
os.chdir(folder)
log, rank, world = Progress(), os.environ["RANK"], os.environ["WORLD_SIZE"]
real_progress, real_save, real_async_save = worker.progress, torch.save, dcp.async_save
is_awaited = threading.Event()
last = {"step": 0, "samples": [], "weights": []}


def note_samples(module, arguments):
    """The first number of a sample tells it from the others."""
    if getattr(module, "in_features", 0) == 8 and torch.is_grad_enabled():
        last["samples"] += arguments[0][:, 0].tolist()


def note_weights(optimizer, *_):
    weights = (weight.detach() for group in optimizer.param_groups for weight in group["params"])
    whole = (weight.full_tensor() if hasattr(weight, "full_tensor") else weight for weight in weights)
    last["weights"] = torch.cat([weight.flatten() for weight in whole]).tolist()


def progress(step=None, **more):
    real_progress(step, **more)
    if step is not None:
        last["step"] = step
        log.say("step", round=int(os.environ["RDZV_ROUND"]), world=int(world), **last)
        last["samples"] = []
        if f"notice:{step}" in stops:
            log.say("held", step=step)
            while worker.notice() is None:
                time.sleep(0.02)
        if f"hold:{step}:{world}" in stops and is_first(f"held-{step}-{rank}"):
            signal.signal(signal.SIGTERM, signal.SIG_DFL)  # Lightning's handler would wait for the next step
            log.say("held", step=step)
            threading.Event().wait()


def async_save(*arguments, **options):
    is_awaited.clear()
    future = real_async_save(*arguments, **options)
    return SimpleNamespace(result=lambda: is_awaited.set() or future.result())


def save(thing, file, *more, **options):
    if threading.current_thread() is not threading.main_thread():
        is_awaited.wait()
    if f"tear:{last['step']}:{rank}" in stops and is_first("torn"):
        real_save(thing, whole := io.BytesIO())
        with file if hasattr(file, "write") else open(file, "wb") as opened:
            opened.write(whole.getvalue()[:100])
        os.kill(os.getpid(), signal.SIGKILL)
    real_save(thing, file, *more, **options)


def is_first(name):
    is_new = not Path(name).exists()
    Path(name).touch()
    return is_new


torch.nn.modules.module.register_module_forward_pre_hook(note_samples)
register_optimizer_step_post_hook(note_weights)
worker.progress, torch.save, dcp.async_save, sys.argv = progress, save, async_save, [recipe]
runpy.run_path(recipe, run_name="__main__")
