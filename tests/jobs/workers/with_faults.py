"""Runs the script in its arguments, and strikes the node with rank 1 with one fault after the other.

The script must report its steps. Each fault leaves a file in the current folder, with the name of its node.
"""

import os
import runpy
import signal
import sys
import time
from pathlib import Path

from rdzv_core import worker

NODE = os.environ["RDZV_TEST_NODE"]
report_progress = worker.progress


def fail_on_gpu():
    raise RuntimeError("CUDA error: uncorrectable ECC error encountered")


def hang():
    time.sleep(3600)


def get_preempted():
    os.kill(os.getppid(), signal.SIGTERM)
    while worker.notice() is None:  # the script's steps are so short that it would finish first
        time.sleep(0.02)


def die_with_launcher():
    os.kill(os.getppid(), signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


FAULTS = {15: fail_on_gpu, 25: hang, 35: get_preempted, 45: die_with_launcher}
"""By step. They lie between two checkpoints."""


def progress(step=None, **more):
    report_progress(step, **more)

    broken_gpu = Path(fail_on_gpu.__name__)
    if broken_gpu.exists() and broken_gpu.read_text() == NODE:
        fail_on_gpu()

    fault = FAULTS.get(step)
    if fault and os.environ["RANK"] == "1" and not Path(fault.__name__).exists():
        Path(fault.__name__).write_text(NODE)
        fault()


while not Path("all nodes are here").exists():  # the test makes this file, so that the spares wait at the first fault
    time.sleep(0.05)

worker.progress = progress
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
