"""The events of a history, as a backend stores them."""

from __future__ import annotations

import json
from contextlib import suppress

import msgspec

from rdzv_core.events import (
    Event,
    HostDrained,
    JoinGivenUp,
    JoinVetoed,
    MembersLost,
    NodeFailed,
    NodeSlow,
    NodesWaiting,
    NoticeGiven,
    ProgressResumed,
    RoundCompleted,
    RoundDecided,
    RoundStalled,
    RunClosed,
    StartedOver,
    TrainingChanged,
)

KINDS: tuple[type[Event], ...] = (
    HostDrained,
    JoinGivenUp,
    JoinVetoed,
    MembersLost,
    NodeFailed,
    NodeSlow,
    NodesWaiting,
    NoticeGiven,
    ProgressResumed,
    RoundCompleted,
    RoundDecided,
    RoundStalled,
    RunClosed,
    StartedOver,
    TrainingChanged,
)
"""The events that a history consists of."""

_BY_NAME = {kind.__name__: kind for kind in KINDS}


def encode_event(event: Event) -> bytes:
    """Return the entry for an event."""
    return json.dumps(event.to_dict()).encode()


def decode_event(entry: bytes) -> Event | None:
    """Return the event in an entry; None if it holds something else."""
    with suppress(ValueError, LookupError, TypeError, RecursionError):
        values = msgspec.json.decode(entry)
        name = str(values["event"]).title().replace("_", "")  # round_decided is a RoundDecided
        return msgspec.convert(values, _BY_NAME[name])
    return None
