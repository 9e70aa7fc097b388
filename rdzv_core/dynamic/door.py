"""All that the launcher may use of the engine. ``tests/repo/test_layers.py`` checks that it takes no other way."""

from __future__ import annotations

from rdzv_core.dynamic.engine.orders import (
    WorkerNews,
    WorkersCounted,
    WorkersEnded,
    WorkersPaced,
    WorkersSaved,
    WorkersStalled,
)
from rdzv_core.dynamic.history.summary import VERBS, describe_job, describe_loss
from rdzv_core.dynamic.machine.jobs import LONGEST_NAME, MOST_ADDRESSES, Job, Kin, compare
from rdzv_core.dynamic.machine.kinds import ABORT_STATUSES, Raised, judge_abort, judge_exception, judge_status
from rdzv_core.dynamic.machine.news import News, Trouble, closed_error
from rdzv_core.dynamic.machine.record import COMMAND_ATTRIBUTE, JOB_ATTRIBUTE, ONCE_ATTRIBUTE, ORIGIN_ATTRIBUTE
from rdzv_core.dynamic.machine.register import Outlook, Restart
from rdzv_core.dynamic.machine.report import Evidence, Place, Position, Stall, Standstill, WorkerFailure
from rdzv_core.dynamic.runtime import slurm
from rdzv_core.dynamic.runtime.handler import DynamicRendezvousHandler
from rdzv_core.dynamic.runtime.occupants import read_jobs
from rdzv_core.dynamic.runtime.relay import Relay

__all__ = [
    "ABORT_STATUSES",
    "COMMAND_ATTRIBUTE",
    "JOB_ATTRIBUTE",
    "LONGEST_NAME",
    "MOST_ADDRESSES",
    "ONCE_ATTRIBUTE",
    "ORIGIN_ATTRIBUTE",
    "VERBS",
    "DynamicRendezvousHandler",
    "Evidence",
    "Job",
    "Kin",
    "News",
    "Outlook",
    "Place",
    "Position",
    "Raised",
    "Relay",
    "Restart",
    "Stall",
    "Standstill",
    "Trouble",
    "WorkerFailure",
    "WorkerNews",
    "WorkersCounted",
    "WorkersEnded",
    "WorkersPaced",
    "WorkersSaved",
    "WorkersStalled",
    "closed_error",
    "compare",
    "describe_job",
    "describe_loss",
    "judge_abort",
    "judge_exception",
    "judge_status",
    "read_jobs",
    "slurm",
]
