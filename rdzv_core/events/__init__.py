"""What happens in a rendezvous: events for logs, hooks, metrics and torch's event recorder.

The runtime passes every event to one sink; :func:`fan_out` makes one sink of several, and an error in one of them
disturbs neither the others nor the rendezvous. An event carries the time at which it happened, since a sink may get it
later.
"""

# ruff: noqa: F403, F405 - __all__ lists the events
from rdzv_core.events.base import Event, EventSink, fan_out, log_events
from rdzv_core.events.joining import *
from rdzv_core.events.leading import *
from rdzv_core.events.running import *

__all__ = [
    "EVENTS",
    "CommandDiffers",
    "DecisionDropped",
    "Event",
    "EventSink",
    "FinishAwaited",
    "HintShared",
    "HostCrowded",
    "HostDrained",
    "HostKeptOut",
    "HostSilent",
    "HostSwapped",
    "JobDiffers",
    "JoinGivenUp",
    "JoinVetoed",
    "LauncherDied",
    "LeaderChanged",
    "LeaderGaveWay",
    "LeaveKind",
    "MembersLost",
    "NewsRelayed",
    "NodeDrained",
    "NodeFailed",
    "NodeJoining",
    "NodeLeft",
    "NodeSlow",
    "NodeSpare",
    "NodeSuperseded",
    "NodesWaiting",
    "NoticeGiven",
    "NoticeReceived",
    "OtherJobFound",
    "PlacementFailed",
    "ProgressResumed",
    "RankAssigned",
    "RanksWaiting",
    "RecordIgnored",
    "RegisterRepublished",
    "RoundAwaited",
    "RoundCompleted",
    "RoundDecided",
    "RoundDisturbed",
    "RoundGivenUp",
    "RoundPaused",
    "RoundStalled",
    "RunBeginsAnew",
    "RunClosed",
    "SegmentsPacked",
    "StartedOver",
    "StoreBack",
    "StoreCrowded",
    "StoreLost",
    "StoreUnreadable",
    "TrainingChanged",
    "fan_out",
    "log_events",
]

EVENTS: tuple[type[Event], ...] = tuple(
    kind for kind in globals().values() if isinstance(kind, type) and Event in kind.__bases__
)
"""All kinds of events."""
