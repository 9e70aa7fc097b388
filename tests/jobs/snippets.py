"""Pieces of Python that the workers and launchers of several tests run."""

from __future__ import annotations

FORGETS = """
import os, sys, time
from rdzv_core import worker

for step in range(1, 51):
    worker.progress(step)
print("AT STEP 50", flush=True)
if os.environ["RDZV_ROUND"] != "3":
    time.sleep(600)
"""


NO_PAUSES = "import rdzv_warm.standby.priority as priority; priority.PAUSE_FACTOR = 0"
"""Otherwise a standby gives way to the other tests for minutes."""


HEAD = """
import atexit, os, signal, subprocess, sys, threading, time
from pathlib import Path
os.chdir(Path(os.environ["RDZV_TEST_PROGRESS"]).parent)
rank, life = int(os.environ["RANK"]), int(os.environ["RDZV_ROUND"]) - 1

def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.02)

def ready():
    print("READY", flush=True)
"""


LOSES_ITS_PEER = """
wait_for(f"failing-{life}")
raise RuntimeError("[gloo/transport/tcp/pair.cc:547] Connection closed by peer")
"""
"""After ``HEAD``: fails as a victim does, when another worker has made that file."""


STALLS_SIX_TIMES = """
from rdzv_core import worker

ready()
wait_for("spare-waits")
if life < 6:
    worker.progress(1)
    worker.progress(2)
wait_for("may-end")
"""
"""After ``HEAD``: all workers stall in the same place, so no host is blamed.

The first round reaches a new step, so the job is at its default limit of five hangs after round 6.
"""
