"""What the command may use of the engine beyond :mod:`rdzv_core.runs`, through which it reads all runs."""

from rdzv_engine.runs.changes import drain, nodes_named, restart, undo_drain
from rdzv_engine.runtime.bootstrap import ports_of_stores
from rdzv_engine.runtime.handler import DynamicRendezvousHandler
from rdzv_engine.runtime.localhost import check_own_address, own_address
from rdzv_engine.runtime.reach import REACH_SECONDS, explain

__all__ = [
    "REACH_SECONDS",
    "DynamicRendezvousHandler",
    "check_own_address",
    "drain",
    "explain",
    "nodes_named",
    "own_address",
    "ports_of_stores",
    "restart",
    "undo_drain",
]
