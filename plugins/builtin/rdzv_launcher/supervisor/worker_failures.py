"""Finds out how a worker has failed: from its exit status, its stderr, and the file that torch's ``@record`` writes."""

from __future__ import annotations

import json
import re
import signal
from contextlib import suppress
from pathlib import Path

from rdzv_core.text import mask_secrets
from rdzv_engine.for_launcher import (
    Evidence,
    Raised,
    WorkerFailure,
    judge_exception,
    judge_status,
)
from rdzv_launcher.supervisor.stderr import Stderr
from rdzv_launcher.worker.evidence import EXIT_SUFFIX, LATE_SUFFIX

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


def describe_failure(
    rank: int,
    status: int | None,
    error_file: str,
    stderr: Stderr | None = None,
    *,
    lacked_memory: bool = False,
    records_exceptions: bool = False,
) -> WorkerFailure:
    """Describe the failure of a worker.

    Args:
        rank: Its rank in the job.
        status: Its exit status, or minus the signal that ended it; None if it has not ended.
            0 is a failure only after SIGTERM.
        error_file: Where it may have recorded an exception.
        stderr: Where NCCL's watchdog may have logged the cause.
        lacked_memory: The kernel has killed some process of this host for memory while the worker ran.
        records_exceptions: Our module is in its program.
    """
    has_given_up = status is not None and status > 0
    if chain := recorded_exceptions(error_file) or (has_given_up and recorded_exceptions(error_file + EXIT_SUFFIX)):
        evidence, line = judge_exception(chain)
        if evidence is Evidence.OWN_ERROR and Path(error_file + LATE_SUFFIX).exists():
            evidence = Evidence.HIDDEN
    elif status is None:
        evidence, line = Evidence.UNEXPLAINED, ""
    elif judge_status(status) is Evidence.ABORTED and stderr is not None:
        evidence = judge_status(status, line := stderr.last_error())
    elif status == 1 and records_exceptions:  # the program may have caught an exception, and printed it itself
        evidence, line = Evidence.HIDDEN, ""
    else:
        evidence, line = judge_status(status or -signal.SIGTERM), ""
    if stderr is not None and evidence is not Evidence.CARD_FAULT:
        evidence, line = _judge_watchdog(stderr, chain[0].lines[0] if chain else "") or (evidence, line)
    if lacked_memory and (_LOADER_KILLED in line if line else status in _KILLED):
        evidence = Evidence.OUT_OF_MEMORY
    how, error = "raised an exception" if status is None else f"exited with status {status}", mask_secrets(line)[:200]
    if status == 0:
        how = "exited with status 0 after SIGTERM"
    with suppress(ValueError):
        how = f"was killed by {signal.Signals(-(status or 0)).name}"
    text = f"rank {rank} {how}" + (error and f" ({error})")
    return WorkerFailure(text=text, evidence=evidence, symptom=error or how)


def _judge_watchdog(stderr: Stderr, exception: str) -> tuple[Evidence, str] | None:
    """Its first known error decides. After that, the program runs on with empty results, and may raise anything."""
    judged = ((judge_status(-signal.SIGABRT, line), line) for line in stderr.watchdog_errors(exception))
    return next((found for found in judged if found[0] is not Evidence.ABORTED), None)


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
