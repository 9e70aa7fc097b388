"""Look at runs from outside: what they do, and what has happened to them.

Begin with ``present`` and ``past``, which read a run that ``opening`` has opened. ``attention`` and ``crash_loops`` say
whether it needs a person, ``account`` sums it up, and ``changes`` asks for a restart or a drain. ``empty_roster``
tells lost nodes from those that have yet to report back after an outage, and ``lost_data`` notices that the
store has lost data.

The shared words are in ``docs/internals/glossary.md``. A job has *stopped* if all its nodes have gone before its end.
"""

from rdzv_core.errors import visible
from rdzv_engine.history.entries import JobStopped
from rdzv_engine.machine.overview import NodeOverview, Overview
from rdzv_engine.runs.account import Account, Cost, read_account
from rdzv_engine.runs.attention import Attention, needs_attention
from rdzv_engine.runs.empty_roster import StoreContact
from rdzv_engine.runs.listing import ListedRun
from rdzv_engine.runs.namesakes import note_namesake, read_namesakes
from rdzv_engine.runs.opening import StoreReader, open_run, open_store
from rdzv_engine.runs.past import read_events, read_history, sentences
from rdzv_engine.runs.present import look, rewrite

__all__ = [
    "Account",
    "Attention",
    "Cost",
    "JobStopped",
    "ListedRun",
    "NodeOverview",
    "Overview",
    "StoreContact",
    "StoreReader",
    "look",
    "needs_attention",
    "note_namesake",
    "open_run",
    "open_store",
    "read_account",
    "read_events",
    "read_history",
    "read_namesakes",
    "rewrite",
    "sentences",
    "visible",
]
