"""Makes the members of a round stop their workers together, so that a planned restart costs none of --max-restarts.

torch's agent first checks its workers, and then asks whether to restart. If one agent stopped its workers earlier than
another, the workers of the other would fail, because a peer has gone. So an agent that is told to restart waits until
all agents have been told: none of them checks its workers any more.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rdzv_core.kit.store_call import await_count

COUNT = "rdzv/told"

LONGEST_WAIT = 5.0
"""Seconds to wait for the other agents: many times the usual pause between two checks of the workers."""


def await_all_notified(store: Any, member_count: int, planned: Callable[[], bool]) -> None:
    """Wait until all ``member_count`` members of the round know of the restart.

    ``planned`` returns whether all of them were at work when the restart was decided. Otherwise nobody waits.
    """
    await_count(store, COUNT, member_count, planned, LONGEST_WAIT)
