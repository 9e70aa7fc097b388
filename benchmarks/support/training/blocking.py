"""All-reduces in each step. A lost peer blocks it until the collective's timeout, unless it may ``fail`` at once."""

import datetime
import os
import signal
import sys
import time

import torch
import torch.distributed as dist
from progress import Progress

timeout = float(sys.argv[1])
at_closed_connection, at_sigterm, log_path = sys.argv[2:]
log = os.open(log_path, os.O_WRONLY | os.O_CREAT)  # without append mode, it may be a checkpoint

# A fork has the handler of its launcher. "ignore" stands for a handler in Python, which cannot run in a collective.
signal.signal(signal.SIGTERM, signal.SIG_IGN if at_sigterm == "ignore" else signal.SIG_DFL)
progress = Progress()
dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=timeout))

while True:
    deadline = time.monotonic() + timeout
    try:
        dist.all_reduce(torch.ones(1))
    except RuntimeError:
        if at_closed_connection != "fail":  # gloo notices a closed connection, and NCCL often does not
            time.sleep(max(0.0, deadline - time.monotonic()))
        os._exit(1)
    progress.say("step")
    time.sleep(0.2)
