"""The last messages and calls of a node, for the report of a fault."""

from __future__ import annotations

from collections import deque

from rdzv_core.engine.clock import Clock
from rdzv_core.engine.orders import Call, Connected, Hosted, Message, Order, RosterSeen, StateSeen

LENGTH = 1000


class Trace:
    """Keeps short texts, and not the messages: these hold stores and whole rosters."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lines: deque[tuple[float, type, object]] = deque(maxlen=LENGTH)

    def add(self, what: Message | Order | Exception) -> None:
        """Note a message that came, an order that was given, or the error that answered it."""
        self._lines.append((self._clock.monotonic(), type(what), _details(what)))

    def __str__(self) -> str:
        now = self._clock.monotonic()
        return "\n".join(f"{at - now:10.3f} s  {kind.__name__} {text}".rstrip() for at, kind, text in self._lines)


def _details(what: Message | Order | Exception) -> str | bytes:
    match what:
        case Call():
            return what.name
        case StateSeen():
            return what.data[:400]
        case RosterSeen():
            return f"{len(what.roster.records)} live, {len(what.roster.withdrawn)} withdrawn"
        case Hosted() | Connected():
            return f"{what.round_id} {what.error or ''}"
        case Exception():
            return str(what)
    return ""
