"""Read the status and the history of runs without joining them."""

from rdzv_engine.runs import (
    Account,
    Cost,
    JobStopped,
    NodeOverview,
    Overview,
    look,
    note_namesake,
    open_run,
    read_account,
    read_events,
    read_history,
    read_namesakes,
    rewrite,
    sentences,
    visible,
)

__all__ = [
    "Account",
    "Cost",
    "JobStopped",
    "NodeOverview",
    "Overview",
    "look",
    "note_namesake",
    "open_run",
    "read_account",
    "read_events",
    "read_history",
    "read_namesakes",
    "rewrite",
    "sentences",
    "visible",
]
