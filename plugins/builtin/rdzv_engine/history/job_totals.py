"""Adds up the events of one job, in a size that does not grow with it.

Several nodes write the history, so events come late, twice, or not at all. The last rounds are therefore kept as notes,
to which an event adds the same however often it comes. Older rounds are only in the sums.
"""

from __future__ import annotations

from collections.abc import Iterable
from copy import deepcopy
from dataclasses import replace
from typing import Annotated, Literal, TypeAlias

from msgspec import Meta, Struct, field

from rdzv_core.events import (
    Event,
    MembersLost,
    NodeFailed,
    NoticeGiven,
    ProgressResumed,
    RoundCompleted,
    RoundDecided,
    RoundStalled,
    RunClosed,
)
from rdzv_core.text import read_time
from rdzv_engine.history.entries import JobStopped
from rdzv_engine.machine.round_ids import facts_of

Cause: TypeAlias = Literal["loss", "failure", "hang", "notice", "other", "unknown", "waiting"]
"""Why time was lost. ``waiting`` ends no round: it is the part of a restart in which too few nodes were there."""

Count: TypeAlias = Annotated[int, Meta(ge=0, le=2**53)]
Seconds: TypeAlias = Annotated[float, Meta(ge=0, le=2**53)]

OPEN_ROUNDS = 4
"""An event counts if it is about one of the last so many rounds."""

TOGETHER = 5.0
"""Nodes have gone together unless one has waited this many seconds for the others."""

MOST_NODES = 100_000

MOST_HOSTS = 64
"""So many hosts keep their counts. Those with the fewest faults are forgotten."""


class Notes(Struct, kw_only=True, omit_defaults=True):
    """What is known of one round: the restart that led to it, and the faults that ended it."""

    is_decided: bool = False
    idle: Seconds = 0.0
    short: Seconds = 0.0
    """These two are those of :class:`RoundDecided`."""
    outage: Seconds | None = None
    last_round: Count = 0
    repeated: Count | None = None
    repeated_seconds: Seconds = 0.0
    """These four are those of :class:`ProgressResumed`."""
    replaced_at: Seconds = 0.0
    """When the round was decided, if all its members are new. Times are seconds since 1970."""
    joined_at: Seconds = 0.0
    """When its rank 0 began to wait for it."""
    lost: dict[str, str] = {}
    leavers: dict[str, str] = {}
    """These two have hosts by node id. Older releases name no leaver; that is an empty id."""
    most_lost: Annotated[int, Meta(ge=0, le=MOST_NODES)] = 0
    """The highest number of lost members that a leader has counted. It may not have known their ids."""
    failed: str | None = None
    hung: str | None = None
    """These two have the host; it is empty if none is to blame."""
    standstill: Seconds = 0.0
    alive_at: Seconds = 0.0
    waited: Seconds = 0.0
    lost_before: Count = 0
    """These three are of the last sign of life: its time, its ``waited``, and how many of ``lost`` came before it."""
    interrupted: set[str] = set()
    """The ids of members that have left at Ctrl-C. If the job has stopped in this round, its user has stopped it."""

    @classmethod
    def of(cls, events: Iterable[Event]) -> Notes:
        """Return the notes on the events of one round."""
        notes = cls()
        for event in events:
            _note(notes, event)
        return notes

    def has_gap_before(self, following: Notes) -> bool:
        """Whether the job had no nodes between the two rounds: no member has stayed, and no spare took over."""
        came = min(following.replaced_at, following.joined_at or following.replaced_at)
        return 0 < self.alive_at < came and following.outage is None

    def excuse_hosts(self) -> None:
        """All nodes have gone. That is no fault of their hosts, except for those that others have waited for."""
        awaited = [*self.lost.items()][: self.lost_before]
        self.lost, self.most_lost = {name: host for name, host in awaited if name not in self.interrupted}, 0
        if self.waited < TOGETHER:
            self.lost, self.leavers = {}, {}

    @property
    def faults(self) -> list[tuple[Cause, str]]:
        """Each fault with its host, the cause of the restart first."""
        lost = [host for node_id, host in self.lost.items() if node_id not in self.leavers]
        lost += [""] * (self.most_lost - len(self.lost))
        leavers = [host for node_id, host in self.leavers.items() if node_id] or self.leavers.values()
        hosts: dict[Cause, Iterable[str | None]]
        hosts = {"notice": leavers, "hang": [self.hung], "loss": lost, "failure": [self.failed]}
        return [(cause, host) for cause in hosts for host in hosts[cause] if host is not None]


class Spell(Struct, kw_only=True, omit_defaults=True):
    """The restarts since the last progress that a node has seen."""

    last_round: Count = 0
    """The round that the first of them ended."""
    restarts: dict[Cause, Count] = {}
    seconds: dict[Cause, Seconds] = {}
    """What leaders have measured. That leaves out how long the workers needed to start."""


class Sums(Struct, kw_only=True, omit_defaults=True):
    """The rounds up to ``last_round``."""

    last_round: Count = 0
    faults: dict[Cause, Count] = {}
    restarts: dict[Cause, Count] = {}
    seconds: dict[Cause, Seconds] = {}
    measured: Count = 0
    """The restarts whose whole time is known."""
    repeated: Count = 0
    repeated_seconds: Seconds = 0.0
    repeats_known: Count = 0
    """The restarts for which it is known how many steps were done twice."""
    hosts: dict[str, dict[Cause, Count]] = {}
    spell: Spell = field(default_factory=Spell)
    gaps: Count = 0
    gap_seconds: Seconds = 0.0
    """The restarts after a time without nodes. They are no ``Cause``, because older releases refuse a new one."""
    pauses: Count = 0
    pause_seconds: Seconds = 0.0
    """The times without nodes that followed Ctrl-C. They are neither restarts nor part of the job."""

    def add_round(self, number: int, notes: Notes, following: Notes | None) -> None:
        """Add the faults of a round. If there is a ``following`` one, also add the restart between them."""
        if has_gap := following is not None and notes.has_gap_before(following):
            notes.excuse_hosts()
        self.last_round, faults = number, notes.faults
        for cause, host in faults:
            _add(self.faults, cause, 1)
            if host:
                _add(self.hosts.setdefault(host, {}), cause, 1)
        self.hosts = dict(sorted(self.hosts.items(), key=lambda item: -sum(item[1].values()))[:MOST_HOSTS])
        if following is not None and has_gap:
            self.end_spell()
            seconds = following.replaced_at - notes.alive_at
            if notes.interrupted:
                self.pauses, self.pause_seconds = self.pauses + 1, round(self.pause_seconds + seconds, 3)
            else:
                self.gaps, self.gap_seconds = self.gaps + 1, round(self.gap_seconds + seconds, 3)
                _add(self.seconds, "waiting", notes.waited)
        elif following is not None:
            cause = faults[0][0] if faults else "other" if notes.is_decided else "unknown"
            self._add_restart(number, cause, notes.standstill, following)

    def _add_restart(self, number: int, cause: Cause, standstill: float, following: Notes) -> None:
        _add(self.restarts, cause, 1)
        if following.last_round == number or not self.spell.restarts:
            self.end_spell()
            self.spell.last_round = number
        short = min(following.short, following.idle)
        _add(self.spell.restarts, cause, 1)
        _add(self.spell.seconds, cause, standstill + following.idle - short)
        _add(self.spell.seconds, "waiting", short)
        if following.outage is None:
            return
        is_whole = following.last_round in (0, self.spell.last_round)  # else that node has missed some progress
        if is_whole and following.repeated is not None:
            self.repeated += following.repeated
            self.repeated_seconds = round(self.repeated_seconds + following.repeated_seconds, 3)
            self.repeats_known += sum(self.spell.restarts.values())
        self.end_spell(following.outage if is_whole else None)

    def end_spell(self, outage: float | None = None) -> None:
        """Add the time of the spell. Its restarts share equally what the ``outage`` adds to the leaders' times."""
        spell, self.spell = self.spell, Spell()
        known, restarts = sum(spell.seconds.values()), sum(spell.restarts.values())
        factor = outage / known if outage is not None and outage < known else 1.0  # workers may run on for a while
        share = max(0.0, (outage or 0.0) - known) / max(1, restarts)
        for cause in {**spell.restarts, **spell.seconds}:
            _add(self.seconds, cause, spell.seconds.get(cause, 0.0) * factor + spell.restarts.get(cause, 0) * share)
        self.measured += restarts if outage is not None else 0


class JobTotals(Struct, kw_only=True, omit_defaults=True):
    """All that is remembered of a job."""

    first_id: str = ""
    """The id of its latest round 1; empty if that was dropped before anybody added it up."""
    began: str = ""
    ended: str = ""
    outcome: str = ""
    rounds: Count = 0
    earlier_rounds: Count = 0
    """Those before the latest round 1. After a pause that outlasts the register, a job counts from 1 again."""
    nodes: Count = 0
    notes: dict[Count, Notes] = {}
    sums: Sums = field(default_factory=Sums)

    def after(self, event: Event) -> JobTotals:
        """Take in an event. Return these books, or new ones if another job begins under the run id."""
        if isinstance(event, RoundDecided | RoundCompleted) and event.round == 1 and event.round_id != self.first_id:
            if (
                self.outcome
                or not self.first_id
                or facts_of(self.first_id).first_command != facts_of(event.round_id).first_command
            ):
                return JobTotals(first_id=event.round_id, began=event.at).after(event)
            self.first_id, self.earlier_rounds = event.round_id, self.rounds
        if isinstance(event, RoundDecided):
            self.nodes = _count(event.world)
        if isinstance(event, ProgressResumed) and event.last_round:
            event = replace(event, last_round=self.earlier_rounds + event.last_round)
        number = self.earlier_rounds + getattr(event, "round", 0)
        if isinstance(event, JobStopped) and number != self.rounds:  # its writer has missed a round
            return self
        if isinstance(event, RunClosed):
            self.ended, self.outcome = event.at, event.outcome
        elif self.sums.last_round < number <= 2**53:
            _note(self.notes.setdefault(number, Notes()), event)
            if number > self.rounds:
                self.rounds, self.ended, self.outcome = number, "", ""
                self._sum_up(number - OPEN_ROUNDS)
        return self

    @property
    def alive_at(self) -> float:
        """The last sign of life in the last round, in seconds since 1970; 0 without one."""
        return self.notes.get(self.rounds, Notes()).alive_at

    def last_wait(self, until: float | None) -> float:
        """Return for how long the job has waited after its last round. Without ``until``, its nodes have gone."""
        notes = self.notes.get(self.rounds, Notes())
        if not notes.waited:
            return 0.0
        if until is None:
            return notes.waited if notes.waited >= TOGETHER else 0.0
        return round(notes.waited + max(0.0, until - notes.alive_at), 3)

    @property
    def was_interrupted(self) -> bool:
        """Ctrl-C has ended the job. The run was closed as failed only so that no node goes on."""
        return self.outcome == "failed" and bool(self.notes.get(self.rounds, Notes()).interrupted)

    def total(self, *, has_stopped: bool) -> Sums:
        """Return the sums of all rounds. A job ``has_stopped`` if all its nodes have gone before its end."""
        books = deepcopy(self)
        if has_stopped:
            books.notes[self.rounds].excuse_hosts()
        books._sum_up(self.rounds)
        books.sums.end_spell()
        _add(
            books.sums.restarts,
            "unknown",
            max(0, self.rounds - 1 - books.sums.gaps - books.sums.pauses - sum(books.sums.restarts.values())),
        )
        return books.sums

    def _sum_up(self, last: int) -> None:
        for number in sorted(number for number in self.notes if number <= last):
            following = self.notes.get(number + 1, Notes() if number < self.rounds else None)
            self.sums.add_round(number, self.notes.pop(number), following)


def _note(notes: Notes, event: Event) -> None:
    at = _seconds(read_time(event.at) or 0.0)
    if isinstance(event, JobStopped) and event.interrupted:
        notes.interrupted.add(event.node_id)
    match event:
        case RoundDecided():
            notes.is_decided, notes.idle, notes.short = True, _seconds(event.idle), _seconds(event.short)
            notes.replaced_at = at if len(event.joined) == event.world else 0.0
        case RoundCompleted():
            notes.is_decided, notes.joined_at = True, _seconds(round(at - event.waited, 3))
        case JobStopped() if at > notes.alive_at:
            notes.alive_at, notes.waited, notes.lost_before = at, _seconds(event.waited), len(notes.lost)
        case ProgressResumed() if notes.outage is None or event.last_round > notes.last_round:
            notes.outage, notes.last_round = _seconds(event.outage), _count(event.last_round)
            notes.repeated = None if event.repeated is None else _count(event.repeated)
            notes.repeated_seconds = _seconds(event.repeated_seconds)
        case MembersLost():
            known = {node_id: host for node_id, host in notes.lost.items() if host != node_id}
            notes.lost |= dict(zip(event.node_ids, event.hosts, strict=False)) | known
            notes.most_lost = max(notes.most_lost, min(event.lost, MOST_NODES))
        case NoticeGiven() if not event.by_hand:
            notes.leavers |= dict(zip(event.node_ids, event.hosts, strict=False)) or {"": ""}
        case NodeFailed():
            notes.failed = notes.failed or event.host
        case RoundStalled():
            notes.hung, notes.standstill = notes.hung or event.host, _seconds(event.seconds)


def _add(sums: dict[Cause, int] | dict[Cause, float], cause: Cause, amount: float) -> None:
    if amount := round(amount, 3):
        sums[cause] = min(round(sums.get(cause, 0) + amount, 3), 2**53)  # type: ignore[assignment]


def _seconds(seconds: float) -> float:
    """The store may hold any number."""
    return min(seconds, 1e10) if seconds > 0 else 0.0


def _count(count: int) -> int:
    return min(max(0, count), 2**40)
