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
- ``slow:STEP`` delays the background save of that step until the recipe waits for it, as on a very slow disk.

Each other background save lasts exactly one step.
"""

import errno
import io
import multiprocessing
import os
import re
import runpy
import signal
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path

import torch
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
real_progress, real_save = worker.progress, torch.save
real_fsync, real_submit, real_result = os.fsync, ThreadPoolExecutor.submit, Future.result
last = {"step": 0, "samples": [], "weights": []}

# A plain loop checks for a notice before it reports a step. The callbacks of the trainers report it first.
is_plain = not Path(recipe).name.startswith("with_")
unreported_steps = 1 if is_plain else 0

slow_steps = [int(stop.removeprefix("slow:")) for stop in stops if stop.startswith("slow:")]
awaited_after = 0  # the step after which the recipe has last waited for a save
futures = []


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


def is_delayed(step):
    return step in slow_steps and awaited_after <= step


def complete_background_save(step):
    """A save counts only once the step after it has ended."""
    if not any(is_delayed(earlier) for earlier in slow_steps if earlier < step):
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
    global awaited_after
    if threading.current_thread() is threading.main_thread() and not future.done():
        awaited_after = last["step"]
        log.say("awaited", after=awaited_after)
    return real_result(future, timeout)


def progress(step=None, **more):
    if "pauses:short" in stops and "pause" in more:
        more["pause"] /= 100
    real_progress(step, **more)
    is_repeated = is_plain and step == last["step"]  # after a save
    if step is not None and not is_repeated:
        complete_background_save(step)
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


def save(thing, file, *more, **options):
    step = last["step"]
    if threading.current_thread() is not threading.main_thread():
        step = int(re.search(r"/step-(\d+)", file.name)[1])
        log.say("written_in_background", step=step)
        while is_delayed(step):
            time.sleep(0.02)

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
os.fsync, ThreadPoolExecutor.submit, Future.result = fsync, submit, result
worker.progress, torch.save, sys.argv = progress, save, [recipe]
runpy.run_path(recipe, run_name="__main__")
