"""The launcher's side of the guard."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from rdzv_launcher.proc import processes
from rdzv_launcher.proc.family import is_descendant

logger = logging.getLogger("rdzv_core.torchrun")

IMPORT_DELAY = 1.0
"""Seconds before the new process imports its program. Until then, the CPU belongs to the starting workers."""

_PACKAGES = str(Path(__file__).parents[2])
_PROGRAM = (
    f"import sys, time; time.sleep({IMPORT_DELAY}); sys.path.append(sys.argv[1]); "
    "from rdzv_launcher.guard.program import main; main(*sys.argv[2:])"
)

_staying: list[subprocess.Popen[bytes]] = []
"""The guards that may have outlived their rounds. Python warns if it drops the handle of a running process."""


class Guard:
    """Starts one guard for the workers of each round. A job runs without it if it cannot start."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._start_ticks_by_pid: dict[int, int] = {}
        """The workers that it guards."""
        self._has_warned = False

    def start(self, worker_ids: Iterable[int], notes_descriptor: int | None = None) -> None:
        """Guard these workers. An agent of a third party may use ids that are no process ids; those are left out.

        The guard inherits the workers' notes, in which they announce their uploads.
        """
        stats = {pid: processes.stat(pid) for pid in worker_ids if is_descendant(pid)}
        self._start_ticks_by_pid = {pid: found.start_ticks for pid, found in stats.items() if found}
        if not self._start_ticks_by_pid:
            return

        # Without `site` and the job's folder, it starts quickly, and no module of the user replaces one of Python's.
        # In a session of its own, it misses Ctrl-Z and a signal to the launcher's process group.
        workers = [f"{pid}:{ticks}" for pid, ticks in self._start_ticks_by_pid.items()]
        inherited = [] if notes_descriptor is None else [notes_descriptor]
        notes = "" if notes_descriptor is None else str(notes_descriptor)
        arguments = [_PACKAGES, str(os.getpid()), notes, *workers]
        command = [sys.executable, "-S", "-B", "-c", _PROGRAM, *arguments]
        nothing = subprocess.DEVNULL
        try:
            self._process = subprocess.Popen(
                command,
                cwd="/",
                stdin=nothing,
                stdout=nothing,
                stderr=nothing,
                pass_fds=inherited,
                start_new_session=True,
            )
        except OSError as error:
            self._warn_once(f"cannot start ({error.strerror})")

    def check(self) -> None:
        """Collect the guard if it has ended, and warn if it has failed."""
        status = None if self._process is None else self._process.poll()
        if status is None:
            return

        self._process = None
        if status > 0:  # a signal is no failure: a scheduler may send it to all processes of the job
            self._warn_once(f"has failed with status {status}")

    def dismiss(self) -> None:
        """End the guard, unless a worker still runs. That guard stays until the worker has ended."""
        self.check()
        process, self._process = self._process, None
        _staying[:] = [other for other in _staying if other.poll() is None]
        if process is None:
            return

        _staying.append(process)  # before the look at the workers, which may raise
        if not self._has_living_worker():
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # the process may be a wrapper, with the guard as its child
            process.wait()

    def _has_living_worker(self) -> bool:
        stats = ((processes.stat(pid), ticks) for pid, ticks in self._start_ticks_by_pid.items())
        return any(found and found.is_alive and found.start_ticks == ticks for found, ticks in stats)

    def _warn_once(self, problem: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            logger.warning("The guard of the workers %s. If you kill this launcher, kill its workers too.", problem)
