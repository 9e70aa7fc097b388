"""Finds out how a worker has failed: from its exit status, its stderr, and the file that torch's ``@record`` writes."""

from __future__ import annotations

import json
import math
import os
import re
import signal
from contextlib import suppress
from pathlib import Path

from rdzv_core.dynamic.door import (
    ABORT_STATUSES,
    Evidence,
    Raised,
    WorkerFailure,
    judge_abort,
    judge_exception,
    judge_status,
)
from rdzv_core.text import mask_secrets
from rdzv_core.torchrun.proc import processes
from rdzv_core.torchrun.proc.writes import Writes
from rdzv_core.torchrun.supervisor.stderr import Stderr
from rdzv_core.worker.board import RAISED, Slot

EXIT_SECONDS = 3.0
"""A worker that has printed an uncaught exception, and has not ended after so many seconds, has failed."""

BLOCKED_SECONDS, FROZEN_SECONDS = 10.0, 60.0
"""An error file alone proves less: the program may have caught the exception, or its child may have written the file.
So the worker has only failed if its main thread comes to a stop soon, and then waits for one lock so long. If it
stays in another call, it gets the longer time: it may sleep before a retry, or compute."""

KERNEL_COUNTERS = Path("/proc/vmstat")

_KILLED = (-signal.SIGKILL, 128 + signal.SIGKILL)
_LOADER_KILLED = "is killed by signal: Killed"
"""What a DataLoader raises when one of its processes has got SIGKILL."""

_FRAME = re.compile(r'\s+File "(.*)", line \d')
_IN_GROUP = re.compile(r"^ +\| ", re.MULTILINE)
_BETWEEN_EXCEPTIONS = re.compile(
    r"^(?:.*Traceback \(most recent call last\):|During handling of the above .*|The above exception was .*)$",
    re.MULTILINE,
)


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


def describe_failure(
    rank: int, status: int | None, error_file: str, stderr: Stderr | None = None, *, lacked_memory: bool = False
) -> WorkerFailure:
    """Describe the failure of a worker.

    Args:
        rank: Its rank in the job.
        status: Its exit status, or minus the signal that ended it; None if it has not ended.
        error_file: Where it may have recorded an exception.
        stderr: Read only after an abort.
        lacked_memory: The kernel has killed some process of this host for memory while the worker ran.
    """
    if chain := recorded_exceptions(error_file):
        evidence, line = judge_exception(chain)
    elif status is None:
        evidence, line = Evidence.UNEXPLAINED, ""
    elif status in ABORT_STATUSES and stderr is not None:
        evidence = judge_abort(line := stderr.last_error())
    else:
        evidence, line = judge_status(status), ""
    if lacked_memory and (_LOADER_KILLED in line if line else status in _KILLED):
        evidence = Evidence.OUT_OF_MEMORY
    how, error = "raised an exception" if status is None else f"exited with status {status}", mask_secrets(line)[:200]
    with suppress(ValueError):
        how = f"was killed by {signal.Signals(-(status or 0)).name}"
    text = f"rank {rank} {how}" + (error and f" ({error})")
    return WorkerFailure(text=text, evidence=evidence, symptom=error or how)


def count_memory_kills() -> int:
    """Return how many processes the kernel has killed for lack of memory; 0 if it does not tell."""
    with suppress(OSError):
        if found := re.search(rb"^oom_kill (\d+)", KERNEL_COUNTERS.read_bytes(), re.MULTILINE):
            return int(found[1])
    return 0


def recorded_exceptions(file: str) -> list[Raised]:
    """Return the exception in a worker's error file, and then those of its traceback, the last first."""
    message, trace = recorded(file)
    parts = message, *reversed(_BETWEEN_EXCEPTIONS.split(_IN_GROUP.sub("", trace)))
    return [error for error in map(_exception_in, parts) if error]


def _exception_in(text: str) -> Raised | None:
    """Read what Python prints of one exception. Frames and lines of source are indented."""
    lines = text.splitlines()
    said = tuple(line for line in lines if line[:1].strip())
    if not said:
        return None
    files = [frame[1] for line in lines[: lines.index(said[0])] if (frame := _FRAME.match(line))]
    return Raised(name=said[0].partition(":")[0].rpartition(".")[2], lines=said, file="".join(files[-1:]))


def recorded(file: str) -> tuple[str, str]:
    """Return the message and the traceback in a worker's error file; empty without one."""
    with suppress(OSError, ValueError, TypeError, LookupError, AttributeError):
        found = json.loads(Path(file).read_bytes())["message"]
        return str(found["message"]), str(found.get("extraInfo", {}).get("py_callstack", ""))
    return "", ""
