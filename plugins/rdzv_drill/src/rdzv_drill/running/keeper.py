"""The parent of the job. It kills all processes below it when its input closes, so also if the drill is killed.

It adopts orphans, so no process of the job can leave it. It starts nothing else, so no stranger can be among them.
It prints one line: the command's exit status, or why the command did not start.
"""

from __future__ import annotations

import ctypes
import json
import os
import select
import signal
import subprocess
import sys
import time
from contextlib import suppress

from rdzv_drill.running.processes import descendants

_SET_CHILD_SUBREAPER = 36
PATIENCE = 60.0
"""Seconds for killed processes to end. One that waits in a driver may never do so."""


def keep(command: list[str], variables: dict[str, str]) -> None:
    """Run the command with these further variables. Its output goes to our standard error."""
    ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        job = subprocess.Popen(
            command, env=os.environ | variables, stdin=subprocess.DEVNULL, stdout=sys.stderr, start_new_session=True
        )
    except OSError as error:
        _tell(f"{command[0]}: {error.strerror}")
        return
    try:
        while not select.select([sys.stdin], [], [], 0.05)[0]:
            if (status := _reap().get(job.pid)) is not None:
                _tell(status)
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        _kill_all()


def _kill_all() -> None:
    """Stop all first. Otherwise a launcher could restart a worker, or a worker could save when its peer dies."""
    deadline = time.monotonic() + PATIENCE
    while (pids := descendants(os.getpid())) and time.monotonic() < deadline:
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                with suppress(OSError):
                    os.kill(pid, number)
        time.sleep(0.01)
    _reap()


def _reap() -> dict[int, int]:
    statuses = {}
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            statuses[ended[0]] = os.waitstatus_to_exitcode(ended[1])
    return statuses


def _tell(news: int | str) -> None:
    os.write(1, json.dumps(news).encode() + b"\n")
