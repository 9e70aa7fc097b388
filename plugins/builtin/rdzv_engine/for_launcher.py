"""All that the launcher may use of the engine. ``tests/repo/test_layers.py`` checks that it takes no other way."""

from __future__ import annotations

from rdzv_engine.history.summary import VERBS, describe_job, describe_loss
from rdzv_engine.machine.error_kinds import ABORT_STATUSES, Raised, judge_abort, judge_exception, judge_status
from rdzv_engine.machine.jobs import LONGEST_NAME, MOST_ADDRESSES, Job, Kin, compare
from rdzv_engine.machine.news import News, Trouble, closed_error
from rdzv_engine.machine.record import COMMAND_ATTRIBUTE, JOB_ATTRIBUTE, ONCE_ATTRIBUTE, ORIGIN_ATTRIBUTE
from rdzv_engine.machine.register import Outlook, Restart
from rdzv_engine.machine.report import Evidence, Place, Position, Stall, Standstill, WorkerFailure
from rdzv_engine.node.orders import (
    WorkerNews,
    WorkersCounted,
    WorkersEnded,
    WorkersPaced,
    WorkersSaved,
    WorkersStalled,
)
from rdzv_engine.runs.live_jobs import read_jobs
from rdzv_engine.runtime import slurm
from rdzv_engine.runtime.handler import DynamicRendezvousHandler
from rdzv_engine.runtime.relay import Relay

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
