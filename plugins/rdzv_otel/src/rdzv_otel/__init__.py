"""Traces the joins of a node with OpenTelemetry: one span for each join, with a child for each of its phases.

A node is joining from ``NodeJoining`` until its round begins (``RoundCompleted``) or the node gives up
(``JoinGivenUp``). Without an SDK, the API of OpenTelemetry records nothing.

The shared words are in ``docs/internals/glossary.md``.
"""

from __future__ import annotations

import logging
import os
import time
from typing import Any

from opentelemetry.context import Context
from opentelemetry.trace import INVALID_SPAN, Span, StatusCode, Tracer, TracerProvider, get_tracer, set_span_in_context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from rdzv_core.events import (
    Event,
    JoinGivenUp,
    JoinVetoed,
    NodeJoining,
    NodeSpare,
    RankAssigned,
    RoundCompleted,
    RoundGivenUp,
)
from rdzv_core.hooks import hookimpl
from rdzv_core.text import clean, read_time

__all__ = ["JoinTracer"]

_PHASES: dict[type[Event], str] = {
    NodeJoining: "wait for nodes",
    NodeSpare: "wait as a spare",
    RankAssigned: "connect to rank 0",
    RoundGivenUp: "wait for nodes",
}
"""The phase of a join that begins with an event."""


class JoinTracer:
    """A hook plugin that turns events into spans.

    Args:
        provider: Makes the spans; None for the global provider, even if that is set later.
    """

    def __init__(self, provider: TracerProvider | None = None) -> None:
        self._tracer = get_tracer(__name__, tracer_provider=provider)
        traceparent = clean(os.environ.get("TRACEPARENT", ""))
        self._parent = TraceContextTextMapPropagator().extract({"traceparent": traceparent})
        self._joins: dict[str, _Join] = {}  # by node id: a process may have several handlers

    @hookimpl
    def rdzv_event(self, event: Event) -> None:
        """Begin, continue or end the join of a node. Outside a join, an event is a span without duration."""
        at = _nanoseconds_of(event)
        if isinstance(event, NodeJoining):
            self._joins[event.node_id] = _Join(self._tracer, self._parent, event, at)

        join = self._joins.get(event.node_id)
        if isinstance(event, RoundCompleted | JoinGivenUp):
            self._end_join(join, event, at)
        elif join is not None:
            join.add(event, at)
        elif event.level >= logging.INFO:  # outside a join, only such events are worth a span of their own
            span = _start(self._tracer, event.name, self._parent, event, at)
            _end(span, event, at)

    def _end_join(self, join: _Join | None, event: RoundCompleted | JoinGivenUp, at: int) -> None:
        if join is None:
            # A node that has never reached the store emits no NodeJoining. So the span is begun now, and dated back.
            began_at = at - int(event.waited * 1e9)  # `waited` is in seconds, `at` in nanoseconds
            join = _Join(self._tracer, self._parent, event, began_at)
        join.end(event, at)
        self._joins.pop(event.node_id, None)


class _Join:
    """The span of a join, and that of its current phase."""

    def __init__(self, tracer: Tracer, parent: Context, event: Event, at: int) -> None:
        self._tracer = tracer
        self._span = _start(tracer, "join", parent, event, at)
        self._phase: Span = INVALID_SPAN  # it ignores all calls, so the first phase needs no special case

    def add(self, event: Event, at: int) -> None:
        """Begin the next phase, or note what happened in this one."""
        phase = _PHASES.get(type(event))
        if phase is None:
            self._span.add_event(event.name, _attributes(event), at)
        else:
            _end(self._phase, event, at)
            self._phase = _start(self._tracer, phase, set_span_in_context(self._span), event, at)

    def end(self, event: Event, at: int) -> None:
        _end(self._phase, event, at)
        _end(self._span, event, at)


def _nanoseconds_of(event: Event) -> int:
    """Return the time of an event as OpenTelemetry takes it. Events have whole milliseconds."""
    seconds = read_time(event.at) or time.time()
    return round(1000 * seconds) * 1_000_000


def _start(tracer: Tracer, name: str, parent: Context, event: Event, at: int) -> Span:
    return tracer.start_span(name, parent, attributes=_attributes(event), start_time=at)


def _end(span: Span, event: Event, at: int) -> None:
    """End a span with ``event``, whose attributes replace those of the event that began it."""
    span.set_attributes(_attributes(event))
    # A graceful exit is no failure: the run does not need this node.
    is_graceful_exit = isinstance(event, JoinGivenUp) and event.error == "RendezvousGracefulExitError"
    if isinstance(event, JoinGivenUp | JoinVetoed | RoundGivenUp) and not is_graceful_exit:
        span.set_status(StatusCode.ERROR, event.reason)
    span.end(at)


def _attributes(event: Event) -> dict[str, Any]:
    left_out = {"event", "level", "at"}  # a span has a name and times of its own
    values = event.to_dict().items()
    return {f"rdzv.{name}": value for name, value in values if name not in left_out and value is not None}
