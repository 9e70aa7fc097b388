"""Read the status and the history of runs without joining them."""

from rdzv_engine.runs import (
    Account,
    Cost,
    NodeOverview,
    Overview,
    look,
    open_run,
    read_account,
    read_events,
    read_history,
    rewrite,
    sentences,
    visible,
)

__all__ = [
    "Account",
    "Cost",
    "NodeOverview",
    "Overview",
    "look",
    "open_run",
    "read_account",
    "read_events",
    "read_history",
    "rewrite",
    "sentences",
    "visible",
]
