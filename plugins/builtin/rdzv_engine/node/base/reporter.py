"""What a node tells people: events for whoever listens, and the story that led to an error."""

from __future__ import annotations

from collections import deque

from rdzv_core.errors import RendezvousError
from rdzv_core.events import Event, EventSink, fan_out
from rdzv_engine.node.base.clock import Clock

LENGTH = 10
"""Lines kept: enough for two rounds, and short enough to be read at the end of a trace."""


class Reporter:
    """Speaks for one node of one run, and remembers its last decisions for the story that an error tells."""

    def __init__(self, clock: Clock, emit: EventSink, *, run_id: str, node_id: str, backend: str) -> None:
        self._clock = clock
        self._sink = emit
        self._history_sink = emit
        """The first sink alone, without the listeners that :meth:`add_listener` adds."""
        self.run_id = run_id
        self.node_id = node_id
        self.backend = backend
        self._lines: deque[tuple[str, str]] = deque(maxlen=LENGTH)

    def note(self, sentence: str) -> None:
        """Keep a sentence for the story. One that repeats is kept once, with its first time."""
        last_sentence = self._lines[-1][1] if self._lines else None
        if sentence != last_sentence:
            self._lines.append((self._clock.wall(), sentence))

    @property
    def story(self) -> tuple[str, ...]:
        """The last decisions, oldest first."""
        return tuple(f"  {at}  {sentence}" for at, sentence in list(self._lines))

    def add_listener(self, listener: EventSink) -> None:
        """Pass all further events to one more listener."""
        self._sink = fan_out(self._sink, listener)

    def emit(self, kind: type[Event], /, **facts: object) -> None:
        """Emit an event of this node."""
        at = self._clock.wall()
        self._sink(kind(run_id=self.run_id, node_id=self.node_id, backend=self.backend, at=at, **facts))

    def add_to_history(self, kind: type[Event], /, **facts: object) -> None:
        """Add an event of an earlier job to the history. Listeners would take it for one of their own job."""
        at = self._clock.wall()
        self._history_sink(kind(run_id=self.run_id, node_id=self.node_id, backend=self.backend, at=at, **facts))

    def add_context(self, error: RendezvousError) -> RendezvousError:
        """Add to an error where it comes from, and what led to it."""
        error.run_id = self.run_id
        error.node_id = self.node_id
        error.backend = self.backend
        error.story = self.story
        return error
