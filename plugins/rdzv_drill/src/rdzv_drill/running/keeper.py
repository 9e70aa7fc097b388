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
"""The option of ``prctl()`` that makes this process the parent of all orphans below it."""

_EXIT_POLL_INTERVAL = 0.05
_KILL_POLL_INTERVAL = 0.01
"""Seconds between two looks at whether the command has exited, and at whether the killed processes have ended."""

KILL_TIMEOUT_SECONDS = 60.0
"""For killed processes to end. One that waits in a driver may never do so."""


def keep(command: list[str], variables: dict[str, str]) -> None:
    """Run the command with these further variables. Its output goes to our standard error."""
    libc = ctypes.CDLL(None)
    libc.prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # 1 turns it on; the other arguments are unused
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if we have inherited SIG_IGN, the kernel discards exit statuses
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # an exception, so that the job is killed below

    try:
        job = subprocess.Popen(
            command, env=os.environ | variables, stdin=subprocess.DEVNULL, stdout=sys.stderr, start_new_session=True
        )
    except OSError as error:
        _report(f"{command[0]}: {error.strerror}")
        return

    try:
        # Go on after the command has exited: it may have left the job running in the background.
        while not _is_input_closed(timeout=_EXIT_POLL_INTERVAL):
            statuses = _reap()
            if job.pid in statuses:
                _report(statuses[job.pid])
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # nothing may cut the killing short
        _kill_all()


def _is_input_closed(timeout: float) -> bool:
    """The drill writes nothing to it, so it becomes readable only at its end."""
    readable, _, _ = select.select([sys.stdin], [], [], timeout)
    return bool(readable)


def _kill_all() -> None:
    """Stop all processes, and only then kill them.

    Otherwise a launcher could restart a worker, or a worker could save when its peer dies.
    """
    deadline = time.monotonic() + KILL_TIMEOUT_SECONDS
    while (pids := descendants(os.getpid())) and time.monotonic() < deadline:
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                with suppress(OSError):  # it has ended meanwhile
                    os.kill(pid, number)
        time.sleep(_KILL_POLL_INTERVAL)
    _reap()


def _reap() -> dict[int, int]:
    """Return the exit status of each child that has ended since the last call."""
    statuses = {}
    with suppress(ChildProcessError):  # no child is left
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                break
            statuses[pid] = os.waitstatus_to_exitcode(status)
    return statuses


def _report(news: int | str) -> None:
    os.write(1, json.dumps(news).encode() + b"\n")
