"""Runs a recipe as it is, writes down the samples and weights of each step, and stops it where the test says.

Its arguments are the recipe, a folder to work in, and the stops:

- ``hold:STEP:WORLD`` makes a world of that size wait after that step, once.
- ``notice:STEP`` makes all wait until they have a notice, so that the recipe saves that step.
- ``hang:STEP:RANK`` makes that rank hang in that step, once.
- ``tear:STEP:RANK`` kills that rank in the middle of the checkpoint of that step.
- ``fail:STEP:RANK`` makes that rank's write of this checkpoint fail, once.
- ``silent:STEP:RANK`` makes that rank's write of this checkpoint sleep for ``SILENT_SECONDS``.
- ``stuck:STEP:RANK`` makes that rank's write of this checkpoint hang, once.
- ``pauses:short`` cuts each announced pause to a hundredth.
- ``slow:STEP`` delays the ``async_save`` of that step until the recipe waits for it, as on a very slow disk.

Each other ``async_save`` lasts exactly one step.
"""

import errno
import io
import multiprocessing
import os
import runpy
import signal
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
from torch.optim.optimizer import register_optimizer_step_post_hook

sys.path.insert(0, str(Path(__file__).parent))
from progress import Progress

from rdzv_core import worker

SILENT_SECONDS = 15

signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a fork has the handlers of its launcher
multiprocessing.set_start_method(None, force=True)  # and its start method, instead of Python's default
recipe, folder, *stops = sys.argv[1:]
os.chdir(folder)
log, rank, world = Progress(), os.environ["RANK"], os.environ["WORLD_SIZE"]
real_progress, real_save, real_async_save = worker.progress, torch.save, dcp.async_save
real_fsync, real_submit, real_result = os.fsync, ThreadPoolExecutor.submit, Future.result
last = {"step": 0, "samples": [], "weights": []}

# A plain loop reports a step after it has saved it. The callbacks of the trainers report it first.
unreported_steps = 0 if Path(recipe).name.startswith("with_") else 1

async_step = None  # of the last async_save
futures = []
may_write = threading.Event()


def note_samples(module, arguments):
    """The first number of a sample tells it from the others."""
    if getattr(module, "in_features", 0) == 8 and torch.is_grad_enabled():
        last["samples"] += arguments[0][:, 0].tolist()


def hang(*_):
    if f"hang:{last['step'] + 1}:{rank}" in stops and is_first("hung"):
        time.sleep(3600)


def note_weights(optimizer, *_):
    weights = (weight.detach() for group in optimizer.param_groups for weight in group["params"])
    whole = (weight.full_tensor() if hasattr(weight, "full_tensor") else weight for weight in weights)
    last["weights"] = torch.cat([weight.flatten() for weight in whole]).tolist()


def complete_background_save(*_):
    if f"slow:{async_step}" not in stops:
        may_write.set()
        wait(futures)


def fsync(descriptor):
    real_fsync(descriptor)
    path = os.path.relpath(os.readlink(f"/proc/self/fd/{descriptor}"))
    marks = [*Path().glob("checkpoints/*/.metadata"), *Path().glob("checkpoints/*/whole")]
    log.say("synced", path=path, complete=sorted(mark.parent.name for mark in marks))


def submit(*arguments, **options):
    futures.append(real_submit(*arguments, **options))
    return futures[-1]


def result(future, timeout=None):
    if threading.current_thread() is threading.main_thread() and not future.done():
        log.say("awaited", step=async_step, after=last["step"] + unreported_steps)
        may_write.set()
    return real_result(future, timeout)


def progress(step=None, **more):
    if "pauses:short" in stops and "pause" in more:
        more["pause"] /= 100
    real_progress(step, **more)
    if step is not None:
        last["step"] = step
        log.say("step", round=int(os.environ["RDZV_ROUND"]), world=int(world), **last)
        last["samples"] = []
        if f"notice:{step + unreported_steps}" in stops:
            log.say("held", step=step + unreported_steps)
            while worker.notice() is None:
                time.sleep(0.02)
        if f"hold:{step}:{world}" in stops and is_first(f"held-{step}-{rank}"):
            signal.signal(signal.SIGTERM, signal.SIG_DFL)  # Lightning's handler would wait for the next step
            log.say("held", step=step)
            threading.Event().wait()


def async_save(state, **options):
    global async_step
    assert all(future.done() for future in futures), "two saves overlap"
    async_step = state["step"]
    log.say("async_save", step=async_step, has_writer="storage_writer" in options)
    may_write.clear()
    return real_async_save(state, **options)


def save(thing, file, *more, **options):
    step = last["step"] + unreported_steps
    if threading.current_thread() is not threading.main_thread():
        may_write.wait()
        step = async_step

    if f"silent:{step}:{rank}" in stops and is_first("silent"):
        time.sleep(SILENT_SECONDS)
    if f"stuck:{step}:{rank}" in stops and is_first("stuck"):
        time.sleep(3600)
    if f"fail:{step}:{rank}" in stops and is_first("failed"):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    if f"tear:{step}:{rank}" in stops and is_first(f"torn-{step}"):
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
torch.nn.modules.module.register_module_forward_pre_hook(hang)
register_optimizer_step_post_hook(note_weights)
register_optimizer_step_post_hook(complete_background_save)
os.fsync, ThreadPoolExecutor.submit, Future.result = fsync, submit, result
worker.progress, torch.save, dcp.async_save, sys.argv = progress, save, async_save, [recipe]
runpy.run_path(recipe, run_name="__main__")
