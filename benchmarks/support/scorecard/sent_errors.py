"""Turns the line of a modelled error into the texts that a launcher sends for it."""

from __future__ import annotations

from dataclasses import replace
from functools import cache

from rdzv_engine.machine.faults.error_kinds import Raised
from rdzv_engine.machine.state.report import Evidence, WorkerFailure
from rdzv_launcher.supervisor.error_files import RecordedError
from rdzv_launcher.supervisor.error_texts import describe_error, symptom_of
from tests.engine.node.worker_errors import UncaughtException


@cache
def as_sent(failure: WorkerFailure) -> WorkerFailure:
    """Return the failure without its message. In this worst case, all exceptions come from one function."""
    line = failure.text
    if isinstance(failure, UncaughtException):
        error = Raised(type_name=line.partition(":")[0], lines=(line,))
        recorded = RecordedError(exceptions=(error,), place="train.py:7", function="main")
        return replace(failure, text=describe_error(line, recorded), symptom=symptom_of(line, recorded))

    if name := describe_error(line, RecordedError()):
        return replace(failure, text=name, symptom=name)
    if failure.evidence is Evidence.ABORTED:
        return replace(failure, text="was killed by SIGABRT", symptom="was killed by SIGABRT")
    return failure  # it only says how the process has ended
