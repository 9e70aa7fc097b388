"""Runs the option ``notice_command`` again and again, until it says that this node must leave.

The workers then get a notice.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import threading
from collections.abc import Callable

from rdzv_launcher.proc.family import Family

logger = logging.getLogger("rdzv_core.torchrun")

PAUSE = 2.0
"""Seconds between two runs of the command."""

TIMEOUT = 10.0
"""Seconds for one run."""

_SHELL_ERRORS = {126: "the shell cannot execute it", 127: "the shell does not find it"}


def watch_command(command: str, give_notice: Callable[[], None], stop: threading.Event) -> None:
    """Repeat the shell command until it exits with 0, and then call ``give_notice``. Return early at ``stop``."""
    last_problem = ""
    while not stop.is_set():
        try:
            status = _run(command)
        except subprocess.TimeoutExpired:
            problem = f"it did not end within {TIMEOUT:g} s"
        except OSError as error:
            problem = str(error)
        else:
            if status == 0:
                give_notice()
                return
            problem = _SHELL_ERRORS.get(status, "")  # any other status is the usual answer: the node may stay

        # A broken command fails in each run, and one warning is enough.
        if problem and problem != last_problem:
            logger.warning("Option 'notice_command': %s. Trying again; this node may miss a notice.", problem)
        last_problem = problem
        stop.wait(PAUSE)


def _run(command: str) -> int:
    """Return the exit status of a shell command. If that takes too long, kill all its processes, and raise."""
    nothing = subprocess.DEVNULL
    with subprocess.Popen(  # noqa: S602 - the user's own command, which needs pipes
        command, shell=True, stdin=nothing, stdout=nothing, stderr=nothing, start_new_session=True
    ) as shell:
        try:
            return shell.wait(TIMEOUT)
        except subprocess.TimeoutExpired:
            # Kill the shell's descendants, and then its process group. The group also has the processes whose parent
            # has ended, which the search for descendants may miss.
            family = Family(shell.pid)
            family.look()
            family.kill()
            os.killpg(shell.pid, signal.SIGKILL)
            raise
