"""The log of a launcher: one line for each thing that has happened, and a last one that sums up."""

from __future__ import annotations

import logging
import time
import weakref
from collections.abc import Callable

from rdzv_core.errors import RendezvousError
from rdzv_core.events import (
    Event,
    JoinGivenUp,
    JoinVetoed,
    MembersLost,
    NodeDrained,
    NodeFailed,
    NodeJoining,
    NodeLeft,
    ProgressResumed,
    RoundCompleted,
    RoundDecided,
    RoundDisturbed,
    RoundStalled,
    RunBeginsAnew,
    RunClosed,
)
from rdzv_core.text import counted, show_duration
from rdzv_engine.for_launcher import VERBS, DynamicRendezvousHandler, describe_job, describe_loss

logger = logging.getLogger("rdzv_core")

_FAULTS = ("loss", "failure", "stall", "unreachable")


class Experience:
    """What one node has seen of its job. It needs no store, and knows nothing of the time before the node came."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._first = self._entered = self._rounds = self._measured = 0
        """This node's first and last round, the job's last one, and how many restarts were timed whole."""
        self._began = 0.0
        self._stopped: float | None = None
        self._lost = self._unconfirmed = 0.0
        """Seconds until the workers have progressed again; and seconds between rounds since they last did."""
        self._repeated, self._repeated_seconds = 0, 0.0

    def hear(self, event: Event) -> None:
        """Take an event of this node."""
        now = self._clock()
        self._rounds = max(self._rounds, getattr(event, "round", 0))
        match event:
            case RunBeginsAnew():  # the rounds so far were those of another job
                self._rounds = 0
            case RoundDisturbed() if self._stopped is None:
                self._stopped = now - event.standstill
            case NodeJoining() if self._stopped is None and self._first:
                self._stopped = now
            case RoundCompleted():
                if not self._first:
                    self._first, self._rounds, self._began = event.round, event.round, now
                elif self._stopped is not None and event.round == self._entered + 1:  # else others may have worked
                    self._unconfirmed += now - self._stopped
                self._entered, self._stopped = event.round, None
            case ProgressResumed():
                self._lost, self._unconfirmed = self._lost + event.outage, 0.0
                self._repeated += event.repeated or 0
                self._repeated_seconds += event.repeated_seconds
                if event.repeated == 0 or event.repeated_seconds:
                    self._measured += event.round - (event.last_round or event.round - 1)

    def describe(self, verb: str) -> str:
        """Return a sentence that begins with ``verb``, such as ``Succeeded after``; nothing if it has seen no round."""
        if not self._rounds:
            return ""
        if not self._first:
            return f"{verb} {counted(self._rounds, 'round')}, none of them with this node."
        seconds, restarts = self._clock() - self._began, self._entered - self._first
        repeated = self._repeated, self._repeated_seconds
        loss = describe_loss(
            self._lost + self._unconfirmed, restarts, *repeated, is_complete=self._measured >= restarts
        )
        if self._first == 1:
            return describe_job(verb, self._rounds, seconds, loss)
        part = f"This node took part from round {self._first} on, for {show_duration(seconds)}{loss and f'; {loss}'}"
        return f"{verb} {counted(self._rounds, 'round')}. {part}."


class NodeLog:
    """Logs the events of a node. One that repeats an earlier line has the level DEBUG.

    Args:
        outcome: Returns how the job has ended, as the handler knows it.
        clock: Monotonic seconds.
    """

    def __init__(self, outcome: Callable[[], str | None], clock: Callable[[], float] = time.monotonic) -> None:
        self._outcome = outcome
        self.experience = Experience(clock)
        self.shows_joining = True
        self.is_interrupted = False
        """Ctrl-C has come before the end of the job. If the run is closed now, that is no failure."""
        self._cause = ""
        """Why the round ends, as the log has said."""
        self._has_said_why = False
        """The log has said why this node leaves, or its error will."""
        self._has_left = False

    def __call__(self, event: Event) -> None:
        """Log the event. Its values are in ``record.rdzv_event``."""
        self.experience.hear(event)
        level, text = self._line(event)
        if logger.isEnabledFor(level):
            logger.log(level, "%s", text, extra={"rdzv_event": event.to_dict()})

    def leave_unheard(self, reason: str) -> None:
        """Log the last line of a node that goes without a word to the store."""
        level, text = self._last_line(f"This node leaves the run: {reason}.")
        logger.log(level, "%s", text)

    def _line(self, event: Event) -> tuple[int, str]:
        is_news = True
        match event:
            case RoundDisturbed():
                self._cause = event.reason
                return logging.WARNING if event.cause in _FAULTS else event.level, event.log_line
            case RoundDecided() if event.round > 1 and event.changes:
                return event.level, f"Round {event.round} has different members ({event.changes})."
            case NodeLeft():
                return self._last_line(event.log_line)
            case RoundDecided() | MembersLost() | NodeDrained():
                is_news = False
            case NodeJoining():
                is_news = self.shows_joining and not event.last_round
            case RoundStalled() if self._cause and event.reason not in self._cause:  # the stacks have shown more
                self._cause = event.reason
                return logging.INFO, event.log_line
            case NodeFailed() | RoundStalled():  # the leader may know more when all members have reported
                is_news, self._cause = event.reason not in self._cause, event.reason
            case RunClosed() if self.is_interrupted:
                is_news = False
            case RunClosed():
                is_news = event.outcome != "success" and not (self._cause and self._cause in event.reason)
            case RoundCompleted():
                self._cause, self._has_said_why, self._has_left = "", False, False
            case JoinGivenUp():  # a wait that a signal has interrupted ends with no error of its own
                self._has_said_why |= event.error != RendezvousError.__name__
            case JoinVetoed():
                self._has_said_why = True
        return event.level if is_news else logging.DEBUG, event.log_line

    def _last_line(self, sentence: str) -> tuple[int, str]:
        outcome, had_left, self._has_left = self._outcome(), self._has_left, True
        outcome = None if self.is_interrupted and outcome == "failed" else outcome
        if had_left or outcome in ("failed", "no progress"):
            return logging.DEBUG, sentence  # the last line of a failure follows torch's own report, and has the cause
        if outcome in VERBS and (summary := self.experience.describe(VERBS[outcome])):
            return logging.INFO, summary
        if not self._has_said_why:
            return logging.INFO, f"{sentence} {self.experience.describe('The job has had')}".rstrip()
        summary = self.experience.describe("This node leaves after")
        return (logging.INFO, summary) if summary else (logging.DEBUG, sentence)


_logs: weakref.WeakKeyDictionary[DynamicRendezvousHandler, NodeLog] = weakref.WeakKeyDictionary()


def log_of(handler: DynamicRendezvousHandler) -> NodeLog:
    """Return the one log of a handler. It does not keep the handler alive: one that is dropped must leave its run."""
    if handler not in _logs:
        weak = weakref.ref(handler)
        _logs[handler] = NodeLog(lambda: getattr(weak(), "outcome", None))
    return _logs[handler]
