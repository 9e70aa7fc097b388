"""The last events in the loop of a node, for the report of an internal error."""

from __future__ import annotations

from collections import deque
from typing import cast

from rdzv_engine.node.base.clock import Clock
from rdzv_engine.node.base.orders import Call, Connected, Hosted, Message, Order, RosterSeen, StateSeen

LENGTH = 1000
"""How many lines are kept."""

_LONGEST_STATE = 400
"""How many bytes of the run's shared state a line keeps."""


class Trace:
    """Keeps short texts, and not the messages: these hold stores and whole rosters."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._cells: deque[object] = deque(maxlen=3 * LENGTH)
        """Time, kind and text of each line, in a row. A tuple for each line would trigger the garbage collector."""

    def add(self, what: Message | Order | Exception) -> None:
        """Note a message, an order, or the error that answered an order. Of most kinds, only the name is kept."""
        text: str | bytes = ""
        if type(what) is Call:
            text = what.name
        elif type(what) is StateSeen:  # the store has pushed the run's shared state
            text = what.data[:_LONGEST_STATE]
        elif type(what) is Connected or type(what) is Hosted:
            text = f"{what.round_id} {what.error}" if what.error else what.round_id
        elif type(what) is RosterSeen:  # the store has pushed the list of nodes
            text = f"{len(what.roster.records)} live, {len(what.roster.withdrawn)} withdrawn"
        elif isinstance(what, Exception):
            text = str(what)
        self._cells.extend((self._clock.monotonic(), type(what).__name__, text))

    def __str__(self) -> str:
        now = self._clock.monotonic()
        cells = iter(self._cells)
        lines = zip(cells, cells, cells, strict=True)  # one iterator, so each line takes the next three cells
        return "\n".join(f"{cast('float', at) - now:10.3f} s  {kind} {text}".rstrip() for at, kind, text in lines)
