"""Errors of workers, for the tests and the scorecard. The engine's own table of phrases judges each text."""

from __future__ import annotations

from rdzv_engine.machine.faults.error_kinds import Raised, judge_abort, judge_exception
from rdzv_engine.machine.state.report import Evidence, WorkerFailure


class UncaughtException(WorkerFailure):
    """A failure that is only an unexplained exit in a job whose exceptions do not count against hosts."""


def raised(line: str) -> WorkerFailure:
    """The failure of a worker with this exception."""
    evidence, _ = judge_exception([Raised(type_name=line.partition(":")[0], lines=(line,))])
    return UncaughtException(text=line, evidence=evidence, symptom=line)


def aborted(line: str) -> WorkerFailure:
    """The failure of a worker that aborts after it has printed this line."""
    return WorkerFailure(text=line, evidence=judge_abort(line), symptom=line)


def ended(how: str, evidence: Evidence) -> WorkerFailure:
    """The failure of a worker that leaves neither an exception nor an error line."""
    return WorkerFailure(text=how, evidence=evidence, symptom=how)


def cuda(text: str) -> WorkerFailure:
    return raised(f"AcceleratorError: CUDA error: {text}")


def nccl(text: str) -> WorkerFailure:
    return raised(f"DistBackendError: NCCL error in: NCCLUtils.cpp:93, {text}")


def watchdog(text: str) -> WorkerFailure:
    return aborted(f"Process group watchdog thread terminated with exception: {text}")


BUG = raised("KeyError: 'lr'")
OUTAGE = raised("ConnectionError: the server has answered with status 503")
NO_MEMORY = raised("OutOfMemoryError: CUDA out of memory. Tried to allocate 20.00 MiB.")
ECC = cuda("uncorrectable ECC error encountered")
REMOTE = watchdog("NCCL error: remote process exited or there was a network error")
TIMEOUT = watchdog("Watchdog caught collective operation timeout")
