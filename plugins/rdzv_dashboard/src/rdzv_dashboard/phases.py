"""Turns the history of a run into *phases*: times in which the same nodes ran a round, or waited for one.

A history names nodes by their hosts, and a host may have several. So a set of nodes is a ``Counter`` of hosts.

A round has two events: ``RoundDecided`` when the leader has chosen its members, and ``RoundCompleted`` when they have
all connected.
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
"""The row for the faults that neither blame nor name a single host."""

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
    """The nodes that were lost at the end of the phase."""
    trouble: tuple[str, str] = ("", "")
    """The host whose workers ended the round, and ``failed`` or ``hung``."""
    preempted: Counter[str] = field(default_factory=Counter)
    """The nodes that were about to leave, so that the workers got a notice."""
    swapped_out: str = ""
    """The host of the member that became a spare when this phase began."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundEnd:
    """The end of a round that no other has followed yet. A history gets a failure only with the next round."""

    seconds_ago: float
    trouble: tuple[str, str] | None = None
    """As in :class:`Phase`."""


def phases(events: Iterable[Event], now: float | None = None, round_end: RoundEnd | None = None) -> list[Phase]:
    """Find the phases of a run.

    Args:
        events: The history, oldest first.
        now: When the last phase ends, unless the run was closed; None if it ends with the history.
        round_end: How the last round has ended, if the job waits for the next one.
    """
    replay = _Replay()
    for event in events:
        replay.add(event)
    return replay.finish(now, round_end)


class _Replay:
    """Follows a history event by event, and collects the phases that have ended."""

    def __init__(self) -> None:
        self._phases: list[Phase] = []
        self._time = -math.inf
        """The time of the latest event."""

        # The phase that is under way.
        self._begin: float | None = None
        """When the phase began. It is None before the first round, and while the run has no nodes."""
        self._round: int | None = None
        """The number of the round that runs. It is None while the nodes wait for a round."""
        self._hosts = Counter[str]()
        self._preempted = Counter[str]()
        self._swapped_out = ""

        self._lost = Counter[str]()
        """Members of the last round that were lost. They may be back in the next round."""
        self._fault: NodeFailed | RoundStalled | None = None
        """A failure or a hang that is not yet marked in its phase."""

    def add(self, event: Event) -> None:
        """Take in the next event."""
        from rdzv_core.runs import JobStopped  # not at the top, where it would slow down `rdzv --help`

        # The clocks of two leaders may differ, but the time of the phases must never go back.
        happened_at = read_time(event.at) or 0.0
        self._time = max(self._time, happened_at)
        match event:
            case RoundDecided():
                self._decide_round(event)
            case RoundCompleted():
                self._begin_round(event)
            case MembersLost():
                self._lose_members(event)
            case NodeFailed() | RoundStalled():
                self._fault = event
                if host := _host_of(event):
                    self._ensure_members([host])
            case NoticeGiven():
                leaving = self._ensure_members(event.hosts)
                self._preempted.update(leaving)
            case JobStopped():  # all nodes have gone without closing the run
                self._stop_job(event.waited)
            case NodesWaiting():  # the round ends, so that waiting nodes can join the next one
                self._end_phase()
                self._round = None
            case RunClosed():
                self._end_phase()
                self._mark_fault()
                self._hosts = Counter()
                self._begin = None

    def finish(self, now: float | None, round_end: RoundEnd | None) -> list[Phase]:
        """End the last phase, and return all."""
        if now:
            self._time = max(self._time, now)

        if round_end is not None and self._round is not None:  # no event has ended that round
            self._end_phase(ago=round_end.seconds_ago)
            self._round = None
            if round_end.trouble is not None:
                self._phases[-1] = replace(self._phases[-1], trouble=round_end.trouble)

        self._end_phase()
        self._mark_fault()
        return self._phases

    def _decide_round(self, event: RoundDecided) -> None:
        """End the old round, and begin the phase in which the new members wait for their round to begin.

        The event names only the nodes that have joined or left, so the new members are computed from the old ones.
        """
        departed = self._ensure_members(event.left)
        self._end_old_round(event)

        are_all_new = len(event.joined) == event.world
        if are_all_new:
            stayed = Counter[str]()
        else:
            # The event lists only the changes. So a lost member is back, unless the event says that it has left.
            old_members = self._hosts + self._lost
            stayed = old_members - departed
        self._hosts = stayed + Counter(event.joined)
        self._lost = Counter()
        self._round = None
        self._swapped_out = event.swapped_out

    def _end_old_round(self, decision: RoundDecided) -> None:
        """End the old round at the time when it stopped working, and note in it the failure or hang, if there was one.

        From then until the decision, its nodes waited. That wait becomes a phase of its own.
        """
        idle_seconds = decision.idle  # since the leader saw that the old round must end
        if isinstance(self._fault, RoundStalled):  # the workers had hung for some time before the leader saw it
            idle_seconds += self._fault.seconds

        is_still_running = self._round is not None  # an earlier event, such as a loss, may have ended the round
        if is_still_running and idle_seconds > 0:
            self._end_phase(ago=idle_seconds)
            self._round = None
        self._end_phase()
        self._mark_fault()

    def _begin_round(self, event: RoundCompleted) -> None:
        if self._begin is None:  # no earlier event says when the first nodes began to wait
            waited = min(max(event.waited, 0.0), DAY)  # limited, since a damaged history may hold any number
            end_of_last_phase = self._phases[-1].end if self._phases else -math.inf
            self._begin = max(self._time - waited, end_of_last_phase)
        self._end_phase()
        self._round = event.round

    def _lose_members(self, event: MembersLost) -> None:
        gone = self._ensure_members(event.hosts)
        self._end_phase(lost=gone.elements(), ago=max(0.0, event.silent))
        self._hosts = self._hosts - gone
        self._lost = self._lost + gone
        self._round = None

    def _stop_job(self, waited: float) -> None:
        """End the current phase, because all nodes have gone. A gap without any phase follows.

        If they had ``waited`` some seconds for a next round before they went, that wait becomes a phase of its own.
        """
        if waited > 0:
            self._end_phase(ago=waited)
            self._round = None
        self._end_phase()

        self._lost = self._lost + self._hosts
        self._hosts = Counter()
        self._begin = None

    def _end_phase(self, lost: Iterable[str] = (), ago: float = 0.0) -> None:
        """End the current phase ``ago`` seconds before the latest event. The next one begins there."""
        if self._begin is None:  # no phase is under way
            return
        end = max(self._begin, self._time - ago)  # `ago` may reach back to before this phase
        phase = Phase(
            begin=self._begin,
            end=end,
            round=self._round,
            hosts=self._hosts.copy(),
            lost=Counter(lost),
            preempted=self._preempted.copy(),
            swapped_out=self._swapped_out,
        )
        self._phases.append(phase)
        self._preempted.clear()
        self._swapped_out = ""
        self._begin = end

    def _mark_fault(self) -> None:
        """If a failure or a hang was reported, mark it in the last phase of the round in which it happened.

        Other phases may have followed: the leader reports a failure or a hang only when the next round forms, or the
        run ends.
        """
        event = self._fault
        if event is None:
            return
        self._fault = None

        kind = "failed" if isinstance(event, NodeFailed) else "hung"
        for index in reversed(range(len(self._phases))):
            phase = self._phases[index]
            if phase.round == event.round:
                self._phases[index] = replace(phase, trouble=(_host_of(event) or NO_HOST, kind))
                return

    def _ensure_members(self, hosts: Iterable[str]) -> Counter[str]:
        """Count the members that an event names, by host. Add unknown members to all phases."""
        members = Counter(hosts)

        # A history drops its oldest entries. An unknown member joined in a dropped entry, so it was there all along.
        unknown = members - self._hosts - self._lost
        self._hosts.update(unknown)
        for phase in self._phases:
            phase.hosts.update(unknown)
        return members


def _host_of(fault: NodeFailed | RoundStalled) -> str:
    """Return the host on whose row a fault is drawn; empty if there is no single one."""
    if isinstance(fault, NodeFailed):
        return fault.host or fault.named_host
    return fault.host
