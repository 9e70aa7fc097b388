"""Finds out how a worker has failed, from its exit status and from the error file that torch's ``@record`` writes."""

from __future__ import annotations

import json
import math
import os
import signal
from contextlib import suppress
from pathlib import Path

from rdzv_core.dynamic.machine.causes import weigh
from rdzv_core.dynamic.machine.report import Evidence, WorkerFailure
from rdzv_core.text import mask_secrets
from rdzv_core.torchrun import processes
from rdzv_core.torchrun.writes import Writes
from rdzv_core.worker.board import RAISED, Slot

EXIT_SECONDS = 3.0
"""A worker that has printed an uncaught exception, and has not ended after so many seconds, has failed."""

BLOCKED_SECONDS, FROZEN_SECONDS = 10.0, 60.0
"""An error file alone proves less: the program may have caught the exception, or its child may have written the file.
So the worker has only failed if its main thread comes to a stop soon, and then waits for one lock so long. If it
stays in another call, it gets the longer time: it may sleep before a retry, or compute."""


class ExitWatch:
    """Notices a worker that never ends after its exception: NCCL's clean-up waits for the peers."""

    def __init__(self) -> None:
        self._recorded_at: float | None = None
        self._raised_at: float | None = None
        self._moved_at = -math.inf
        self._waits: int | None = None
        self._writes = Writes()

    def hangs(self, pid: int, error_file: str, slot: Slot, now: float) -> bool:
        """Look at a worker that lives, and return whether it has failed. One that writes files has not, so far."""
        if slot.pause != RAISED and not os.path.isfile(error_file):  # with --log-dir=/dev/null, it is that device
            return False
        has_program = processes.is_alive(int(slot.pid))  # the launcher may only know a shell around it
        pid = int(slot.pid) if has_program else pid
        if has_program and slot.pause == RAISED:
            self._raised_at = now if self._raised_at is None else self._raised_at
            self._writes.look([pid], now)
            return now - max(self._raised_at, self._writes.last) >= EXIT_SECONDS
        self._raised_at = None  # a shell may go on with another program
        return self._stands_still(pid, slot, now)

    def _stands_still(self, pid: int, slot: Slot, now: float) -> bool:
        self._recorded_at = now if self._recorded_at is None else self._recorded_at
        if self._moved_at > self._recorded_at + BLOCKED_SECONDS:
            return False  # the program has gone on
        if (waits := processes.count_waits(pid)) != self._waits or waits is None:
            self._waits, self._moved_at = waits, now
        self._writes.look([pid], now)
        idle, call = now - max(self._moved_at, self._writes.last, slot.at + slot.pause), processes.waits_for(pid)
        return call != "child" and idle >= (BLOCKED_SECONDS if call == "lock" else FROZEN_SECONDS)


def describe_failure(rank: int, status: int | None, error: str) -> WorkerFailure:
    """Describe the failure of a worker.

    Args:
        rank: Its rank in the job.
        status: Its exit status, or minus the signal that ended it; None if it has not ended.
        error: See :func:`recorded_error`.
    """
    how = "raised an exception" if status is None else f"exited with status {status}"
    with suppress(ValueError):
        how = f"was killed by {signal.Signals(-(status or 0)).name}"
    text = f"rank {rank} {how}" + (error and f" ({error})")
    return WorkerFailure(text=text, evidence=weigh(status, error), symptom=error or how)


def recorded_error(file: str) -> str:
    """Return one line of the exception in a worker's error file; empty without one.

    If a later line shows a lost peer, or an exception that has led to this one does, it is that line.
    """
    message, trace = recorded(file)
    lines = [mask_secrets(line)[:200] for line in f"{message}\n{trace}".splitlines() if line[:1].strip()]
    return next((line for line in lines if weigh(None, line) is Evidence.LOST_PEER), "".join(lines[:1]))


def recorded(file: str) -> tuple[str, str]:
    """Return the message and the traceback in a worker's error file; empty without one."""
    with suppress(OSError, ValueError, TypeError, LookupError, AttributeError):
        found = json.loads(Path(file).read_bytes())["message"]
        return str(found["message"]), str(found.get("extraInfo", {}).get("py_callstack", ""))
    return "", ""
