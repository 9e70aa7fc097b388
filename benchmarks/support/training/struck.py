"""Counts steps, saves regularly, and waits for a lost peer as NCCL does. Files in its folder give it a fault."""

import argparse
import datetime
import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from progress import Progress

from rdzv_core import worker

parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path)
parser.add_argument("--timeout", type=float, required=True, help="of a collective")
parser.add_argument("--save-every", type=int, required=True)
parser.add_argument("--at-sigterm", action="store_true", help="after SIGTERM, end the step, save, and fail")
given = parser.parse_args()
os.chdir(given.folder)

got_sigterm = threading.Event()
signal.signal(signal.SIGTERM, (lambda *_: got_sigterm.set()) if given.at_sigterm else signal.SIG_DFL)

progress = Progress()
checkpoint = Path("checkpoint")
broken_gpu = Path(os.environ["RDZV_TEST_NODE"], "gpu")
hang = Path(os.environ["RDZV_TEST_NODE"], "hang")


def does_any_rank(value):
    """All-reduce a flag. gloo notices a closed connection, and NCCL often does not."""
    flag = torch.tensor(int(value))
    deadline = time.monotonic() + given.timeout
    try:
        dist.all_reduce(flag)
    except RuntimeError:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # so no launcher waits for a handler that cannot run
        time.sleep(max(0.0, deadline - time.monotonic()))
        raise
    return bool(flag)


dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=given.timeout))
step = int(checkpoint.read_text()) if checkpoint.exists() else 0
while True:
    if broken_gpu.exists():
        raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
    if hang.exists():
        hang.unlink()
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        time.sleep(3600)

    time.sleep(0.1)  # in place of a GPU
    must_stop = does_any_rank(got_sigterm.is_set() or worker.notice() is not None)
    step += 1
    progress.say("step", step=step, life=progress.life)

    if dist.get_rank() == 0 and (must_stop or step % given.save_every == 0):
        Path("draft").write_text(str(step))
        Path("draft").replace(checkpoint)
    if must_stop and given.at_sigterm:
        dist.barrier()
        sys.exit(1)  # after 0, torch would not restart this worker
    if must_stop:
        worker.saved(wait=True)
