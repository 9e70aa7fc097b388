"""Turns the history of a run into *phases*: times in which the same nodes ran a round, or waited for one.

A history names nodes by their hosts, and a host may have several. So a set of nodes is a ``Counter`` of hosts.
A *notice* is the warning that workers get before a planned restart or a preemption, so that they can save.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from rdzv_core.events import (
    Event,
    MembersLost,
    NodeFailed,
    NodesWaiting,
    NoticeGiven,
    RoundCompleted,
    RoundDecided,
    RoundStalled,
    RunClosed,
)
from rdzv_core.text import read_time

NO_HOST = "no single host"
"""The row for the faults that no host is blamed for."""

DAY = 86400


@dataclass(frozen=True, slots=True, kw_only=True)
class Phase:
    """A time in which the same nodes ran a round, or waited for one. Times are seconds since 1970."""

    begin: float
    end: float
    round: int | None
    """None while they waited."""
    hosts: Counter[str]
    """How many nodes each host had."""
    lost: Counter[str]
    """Those that were lost at the end."""
    trouble: tuple[str, str] = ("", "")
    """The host whose workers ended the round, and ``failed`` or ``hung``."""
    preempted: Counter[str] = field(default_factory=Counter)
    """Those that gave notice."""


def phases(events: Iterable[Event], now: float | None = None) -> list[Phase]:
    """Find the phases of a run.

    Args:
        events: The history, oldest first.
        now: When the last phase ends, unless the run was closed; None if it ends with the history.
    """
    replay = _Replay()
    for event in events:
        replay.add(event)
    return replay.finish(now)


class _Replay:
    """Follows a history event by event, and collects the phases that have ended."""

    def __init__(self) -> None:
        self._phases: list[Phase] = []
        self._time = -math.inf
        """The time of the latest event."""
        self._hosts_of_leaders: dict[str, str] = {}
        """By node id. If a leader is lost, the next one may know only its id."""

        # The phase that is under way.
        self._begin: float | None = None
        """None before the first round, and while the run has no nodes."""
        self._round: int | None = None
        self._hosts = Counter[str]()
        self._preempted = Counter[str]()

        self._lost = Counter[str]()
        """Members of the last round that are no longer in ``_hosts``. The next round says whether they are back."""
        self._trouble: NodeFailed | RoundStalled | None = None
        """A failure or a hang that is not yet marked in its phase."""

    def add(self, event: Event) -> None:
        """Take in the next event."""
        from rdzv_core.runs import JobStopped  # `rdzv --help` imports this module

        self._time = max(self._time, read_time(event.at) or 0.0)  # the clocks of two leaders may differ
        match event:
            case RoundDecided():
                self._decide_round(event)
            case RoundCompleted():
                self._begin_round(event)
            case MembersLost():
                self._lose_members(event)
            case NodeFailed() | RoundStalled():
                self._trouble = event
                if event.host:
                    self._note_members([event.host])
            case NoticeGiven():
                self._preempted.update(self._note_members(event.hosts))
            case JobStopped():
                self._stop_job(event.waited)
            case NodesWaiting():
                self._end_phase()
                self._round = None
            case RunClosed():
                self._end_phase()
                self._mark_trouble()
                self._hosts = Counter()
                self._begin = None

    def finish(self, now: float | None) -> list[Phase]:
        """End the last phase, and return all."""
        if now:
            self._time = max(self._time, now)
        self._end_phase()
        self._mark_trouble()
        return self._phases

    def _decide_round(self, event: RoundDecided) -> None:
        """End the round before, and let the new members wait until theirs has completed."""
        gone = self._note_members(event.left)

        # The old round stopped working before this decision. One that hung stopped at its last progress.
        idle = event.idle
        if isinstance(self._trouble, RoundStalled):
            idle += self._trouble.seconds
        if self._round is not None and idle > 0:
            self._end_phase(ago=idle)
            self._round = None
        self._end_phase()
        self._mark_trouble()

        # The event names only who has joined and who has left. So a lost member that is not among those is back.
        are_all_new = len(event.joined) == event.world
        stayed = Counter[str]() if are_all_new else self._hosts + self._lost - gone
        self._hosts = stayed + Counter(event.joined)
        self._lost = Counter()
        self._round = None
        self._hosts_of_leaders[event.node_id] = event.addr or event.node_id

    def _begin_round(self, event: RoundCompleted) -> None:
        if self._begin is None:  # only this event says since when the first nodes have waited
            waited = min(max(event.waited, 0.0), DAY)  # the store may hold any number
            end_of_last_phase = self._phases[-1].end if self._phases else -math.inf
            self._begin = max(self._time - waited, end_of_last_phase)
        self._end_phase()
        self._round = event.round

    def _lose_members(self, event: MembersLost) -> None:
        gone = self._note_members(event.hosts)
        self._end_phase(lost=gone.elements())
        self._hosts = self._hosts - gone
        self._lost = gone
        self._round = None

    def _stop_job(self, waited: float) -> None:
        """All nodes have gone, after they had waited so many seconds for a next round. A gap follows."""
        if waited > 0:
            self._end_phase(ago=waited)
            self._round = None
        self._end_phase()

        self._lost = self._lost + self._hosts
        self._hosts = Counter()
        self._begin = None

    def _end_phase(self, lost: Iterable[str] = (), ago: float = 0.0) -> None:
        """End the current phase ``ago`` seconds before the latest event. The next one begins there."""
        if self._begin is None:
            return
        end = max(self._begin, self._time - ago)
        phase = Phase(
            begin=self._begin,
            end=end,
            round=self._round,
            hosts=self._hosts.copy(),
            lost=Counter(lost),
            preempted=self._preempted.copy(),
        )
        self._phases.append(phase)
        self._preempted.clear()
        self._begin = end

    def _mark_trouble(self) -> None:
        """Mark a failure or a hang in the last phase of its round.

        That phase may have ended: the leader reports trouble only when the next round forms, or when the run ends.
        """
        event = self._trouble
        if event is None:
            return
        self._trouble = None

        kind = "failed" if isinstance(event, NodeFailed) else "hung"
        for index, phase in reversed(list(enumerate(self._phases))):
            if phase.round == event.round:
                self._phases[index] = replace(phase, trouble=(event.host or NO_HOST, kind))
                return

    def _note_members(self, names: Iterable[str]) -> Counter[str]:
        """Return the hosts of the members that an event names by host or by id."""
        members = Counter(self._hosts_of_leaders.get(name, name) for name in names)

        # A history keeps only its last entries. Unknown members joined before those, so they were in all phases.
        unknown = members - self._hosts - self._lost
        self._hosts.update(unknown)
        for phase in self._phases:
            phase.hosts.update(unknown)
        return members
