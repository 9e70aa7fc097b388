"""Passes our events to torch's recorder, where programs collect those of torch's own handlers."""

from __future__ import annotations

import logging
import os

from torch.distributed.elastic.events import NodeState, RdzvEvent, get_logging_handler, record_rdzv_event

from rdzv_core.events import Event, JoinGivenUp, JoinVetoed, NodeJoining, RoundCompleted, RunClosed

DESTINATION = "dynamic_rendezvous"
"""torch's name for rendezvous events; by default they are dropped."""


class TorchRecorder:
    """A sink that passes events to torch, unless torch drops them."""

    def __init__(self) -> None:
        self._addr = ""
        self._rank: int | None = None

    def __call__(self, event: Event) -> None:
        """Record the event."""
        # torch wants the host and the rank in each event. Only these two events of ours have them, so we keep them.
        if isinstance(event, NodeJoining):
            self._addr = event.addr
            self._rank = None  # the node has no rank until its next round begins
        elif isinstance(event, RoundCompleted):
            self._rank = event.rank

        does_torch_drop_events = isinstance(get_logging_handler(DESTINATION), logging.NullHandler)
        if does_torch_drop_events:
            return
        record_rdzv_event(
            RdzvEvent(
                name=f"rdzv_core:{event.name}",
                run_id=event.run_id,
                message=event.log_line,
                hostname=self._addr,  # an address, because the look-up of a name could wait for DNS
                pid=os.getpid(),
                node_state=_state_after(event),
                rank=self._rank,
            )
        )


def _state_after(event: Event) -> NodeState:
    if isinstance(event, NodeJoining):
        return NodeState.INIT
    if isinstance(event, JoinGivenUp | JoinVetoed):
        return NodeState.FAILED
    if isinstance(event, RunClosed):
        return NodeState.SUCCEEDED if event.outcome == "success" else NodeState.FAILED
    return NodeState.RUNNING
