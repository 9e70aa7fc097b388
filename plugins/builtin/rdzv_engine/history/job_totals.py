"""Adds up the events of one job, in a size that does not grow with it.

Several nodes write the history, so events come late, twice, or not at all. The last rounds are therefore kept as notes,
to which an event adds the same however often it comes. Older rounds are only in the sums.

* A *gap* is a time in which the job had no nodes. After Ctrl-C, it is a *pause*.
* A *streak* is a series of restarts without a training step between them. Its *outage* is the time from the last step
  before it to the first step after it.

These structs are stored in the history, so a field's ``name``, or else its attribute, must never change.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from copy import deepcopy
from dataclasses import replace
from typing import Annotated, Literal

from msgspec import Meta, Struct, field, structs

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
from rdzv_engine.machine.state.round_ids import facts_of

type Cause = Literal["loss", "failure", "hang", "notice", "other", "unknown", "waiting"]
"""Why time was lost. ``waiting`` ends no round: it is the part of a restart in which too few nodes were there."""

LARGEST_NUMBER = 2**53
"""JSON holds whole numbers exactly up to here."""

type Count = Annotated[int, Meta(ge=0, le=LARGEST_NUMBER)]
type Seconds = Annotated[float, Meta(ge=0, le=LARGEST_NUMBER)]

OPEN_ROUNDS = 4
"""An event counts if it is about one of the last so many rounds."""

TOGETHER_SECONDS = 5.0
"""Nodes have gone together unless one has waited this many seconds for the others."""

MOST_NODES = 100_000
"""The limit for a number of lost nodes, since the store may hold any number."""

MOST_HOSTS = 64
"""So many hosts keep their counts. Those with the fewest faults are forgotten."""

_UNNAMED_LEAVER = {"": ""}
"""The entry for a notice whose node id and host are unknown. Stored histories of early releases lack them."""

_FAULTS_IN_ORDER: tuple[Cause, ...] = ("notice", "hang", "loss", "failure")


def cause_of_round(faults: Collection[Cause]) -> Cause:
    """Return which of a round's faults counts as the cause of its end; ``other`` if it had no fault.

    Each reader of a history asks this function, so that all of them name the same cause.
    """
    return next((fault for fault in _FAULTS_IN_ORDER if fault in faults), "other")


class Notes(Struct, kw_only=True, omit_defaults=True):
    """What is known of one round: the restart that led to it, and the faults that ended it."""

    # From the leader's decision to form the round.
    is_decided: bool = False
    seconds_between_rounds: Seconds = field(default=0.0, name="idle")
    """Since the end of the round before."""
    too_few_nodes_seconds: Seconds = field(default=0.0, name="short")
    """The part of ``seconds_between_rounds`` in which there were too few nodes."""

    # From the first training step of the round.
    outage_seconds: Seconds | None = field(default=None, name="outage")
    """The time since the last step before the restart; None if no node has seen both steps."""
    last_step_round: Count = field(default=0, name="last_round")
    """The round of that last step; 0 if the node did not say."""
    repeated_steps: Count | None = field(default=None, name="repeated")
    repeated_seconds: Seconds = 0.0
    startup_seconds: Seconds | None = field(default=None, name="startup")
    """From the decision to that first step; None unless rank 0 was new in the round."""

    # Times of day, in seconds since 1970.
    all_replaced_at: Seconds = field(default=0.0, name="replaced_at")
    """When the round was decided, if all its members are new."""
    rank_0_waiting_since: Seconds = field(default=0.0, name="joined_at")
    """When its rank 0 began to wait for it."""

    # The faults that ended the round.
    lost_name_by_id: dict[str, str] = field(default={}, name="lost")
    """A node's host, or its id if the host is unknown."""
    leaver_host_by_id: dict[str, str] = field(default={}, name="leavers")
    """The members that gave notice. See :data:`_UNNAMED_LEAVER`."""
    highest_lost_count: Annotated[int, Meta(ge=0, le=MOST_NODES)] = field(default=0, name="most_lost")
    """The highest number of lost members that a leader has counted. It may not have known their ids."""
    first_loss_at: Seconds = field(default=0.0, name="lost_at")
    """The time of day of the last sign of life of the members that were lost first."""
    failed_host: str | None = field(default=None, name="failed")
    """Empty if no host is to blame."""
    hung_host: str | None = field(default=None, name="hung")
    """Empty if no host is to blame."""
    hang_seconds: Seconds = field(default=0.0, name="standstill")

    # From the last provisional stop: a ``JobStopped`` that a member has written in advance, while the job ran.
    alive_at: Seconds = 0.0
    waited_seconds: Seconds = field(default=0.0, name="waited")
    """For how long its writer had been waiting for the next round."""
    lost_count_at_stop: Count = field(default=0, name="lost_before")
    """How many of ``lost_name_by_id`` came before it."""
    interrupted_ids: set[str] = field(default=set(), name="interrupted")
    """The members that have left at Ctrl-C. If the job has stopped in this round, its user has stopped it."""

    @classmethod
    def of(cls, events: Iterable[Event]) -> Notes:
        """Return the notes on the events of one round."""
        notes = cls()
        for event in events:
            notes.add(event)
        return notes

    def add(self, event: Event) -> None:
        """Note what an event of this round says about its start, its first step, or the faults that ended it."""
        at = _clamp_seconds(read_time(event.at) or 0.0)
        match event:
            case RoundDecided():  # the leader has formed the round
                self._add_decision(event, at)
            case RoundCompleted():  # rank 0 has joined the round, and its workers can start
                self.is_decided = True  # the leader's own entry may be missing
                self.rank_0_waiting_since = _clamp_seconds(round(at - event.waited, 3))
            case JobStopped():
                self._add_provisional_stop(event, at)
            case ProgressResumed():
                self._add_first_step(event)
            case MembersLost():
                self._add_losses(event, at)
            case NoticeGiven() if not event.by_hand:  # a drain by hand is no fault
                leavers = dict(zip(event.node_ids, event.hosts, strict=False))
                self.leaver_host_by_id |= leavers or _UNNAMED_LEAVER
            case NodeFailed():
                self.failed_host = self.failed_host or event.host  # the first host that is blamed stays
            case RoundStalled():
                self.hung_host = self.hung_host or event.host
                self.hang_seconds = _clamp_seconds(event.seconds)

    def _add_decision(self, event: RoundDecided, at: float) -> None:
        self.is_decided = True
        self.seconds_between_rounds = _clamp_seconds(event.idle)
        self.too_few_nodes_seconds = _clamp_seconds(event.short)

        are_all_new = len(event.joined) == event.world
        self.all_replaced_at = at if are_all_new else 0.0

    def _add_provisional_stop(self, event: JobStopped, at: float) -> None:
        """Note when the job was last known to be alive, and how many members had been reported as lost by then.

        A killed job cannot report its stop, so members write ``JobStopped`` in advance, while the job still runs.
        """
        if event.interrupted:
            self.interrupted_ids.add(event.node_id)
        if event.startup is not None:
            self.startup_seconds = _clamp_seconds(event.startup)

        if at > self.alive_at:  # several members write them, and the latest one counts
            self.alive_at = at
            self.waited_seconds = _clamp_seconds(event.waited)
            self.lost_count_at_stop = len(self.lost_name_by_id)

    def _add_first_step(self, event: ProgressResumed) -> None:
        # Several nodes report their first step. A node that has missed some rounds measures its outage from an earlier
        # step than the job's last one. So the report with the latest ``last_round`` counts.
        is_better = self.outage_seconds is None or event.last_round > self.last_step_round
        if not is_better:
            return

        self.outage_seconds = _clamp_seconds(event.outage)
        self.last_step_round = _clamp_count(event.last_round)
        self.repeated_steps = None if event.repeated is None else _clamp_count(event.repeated)
        self.repeated_seconds = _clamp_seconds(event.repeated_seconds)

    def _add_losses(self, event: MembersLost, at: float) -> None:
        # A new leader may report a node again, with its id in place of a host that it does not know.
        known_hosts = {node_id: host for node_id, host in self.lost_name_by_id.items() if host != node_id}
        reported_hosts = dict(zip(event.node_ids, event.hosts, strict=False))
        self.lost_name_by_id |= reported_hosts | known_hosts
        self.highest_lost_count = max(self.highest_lost_count, min(event.lost, MOST_NODES))

        # A provisional stop may be a later sign of life than the last keep-alive.
        last_keep_alive_at = _clamp_seconds(round(at - max(0.0, event.silent), 3))
        last_sign_at = max(last_keep_alive_at, min(self.alive_at, at))
        self.first_loss_at = min(self.first_loss_at or last_sign_at, last_sign_at)

    def after_takeover(self, number: int, ended: Notes) -> Notes:
        """Return these notes with the time of a restart in which no member of the round ``number`` has stayed.

        No node has seen steps of both rounds. So the time runs from the end of the ``ended`` round, which a silent
        member may have caused long before the leader saw it, to the first step that the new rank 0 has reported.
        """
        between_rounds = self.seconds_between_rounds
        if ended.first_loss_at:
            between_rounds = max(between_rounds, self.all_replaced_at - ended.first_loss_at)

        notes = structs.replace(self, seconds_between_rounds=between_rounds)
        if self.startup_seconds is not None:
            notes.outage_seconds = ended.hang_seconds + between_rounds + self.startup_seconds
            notes.last_step_round = number
        return notes

    def has_gap_before(self, following: Notes) -> bool:
        """Whether the job had no nodes between the two rounds: no member has stayed, and no spare took over."""
        if following.outage_seconds is not None:
            return False  # a node has seen steps of both rounds

        # The new nodes had arrived when their round was decided, or earlier, when their rank 0 joined. If a member has
        # stayed, ``all_replaced_at`` is 0, and no gap is found.
        arrived_at = following.all_replaced_at
        if following.rank_0_waiting_since:
            arrived_at = min(arrived_at, following.rank_0_waiting_since)

        # A gap needs a time at which the job was last known alive, and an arrival after it. A spare that took over had
        # joined before that time.
        was_seen_alive = self.alive_at > 0
        return was_seen_alive and self.alive_at < arrived_at

    def drop_faults_of_stop(self) -> None:
        """Forget the losses that only show that the whole job has stopped in this round: no host is to blame.

        When a whole job is killed, its last leader may still report the other nodes as lost.
        """
        self.highest_lost_count = 0
        if self.waited_seconds < TOGETHER_SECONDS:  # all nodes have gone at about the same time
            self.lost_name_by_id = {}
            self.leaver_host_by_id = {}
            return

        # A member was still waiting for the next round when the job was last known alive. The members that were lost
        # before then are real faults, unless they have left at Ctrl-C.
        losses_in_order = list(self.lost_name_by_id.items())
        lost_earlier = losses_in_order[: self.lost_count_at_stop]
        self.lost_name_by_id = {node_id: host for node_id, host in lost_earlier if node_id not in self.interrupted_ids}

    @property
    def faults(self) -> list[tuple[Cause, str]]:
        """Each fault with its host, which is empty if unknown."""
        # A notice without a node id counts only if no notice has one. Otherwise it is likely from one of those nodes.
        leavers = [host for node_id, host in self.leaver_host_by_id.items() if node_id]
        if not leavers:
            leavers = list(self.leaver_host_by_id.values())

        # A node that gave notice is reported as lost too, once it has gone.
        lost = [host for node_id, host in self.lost_name_by_id.items() if node_id not in self.leaver_host_by_id]
        unnamed_losses = self.highest_lost_count - len(self.lost_name_by_id)
        lost += [""] * unnamed_losses  # a leader has counted them, but did not know their ids

        faults: list[tuple[Cause, str]] = [("notice", host) for host in leavers]
        if self.hung_host is not None:
            faults.append(("hang", self.hung_host))
        faults += [("loss", host) for host in lost]
        if self.failed_host is not None:
            faults.append(("failure", self.failed_host))
        return faults


class Streak(Struct, kw_only=True, omit_defaults=True):
    """The restarts since the last progress that a node has seen."""

    first_ended_round: Count = field(default=0, name="last_round")
    """The round that the first of them ended."""
    restarts_by_cause: dict[Cause, Count] = field(default={}, name="restarts")
    seconds_by_cause: dict[Cause, Seconds] = field(default={}, name="seconds")
    """What leaders have measured. That leaves out how long the workers needed to start."""


class Sums(Struct, kw_only=True, omit_defaults=True):
    """The rounds up to ``last_round``."""

    last_round: Count = 0
    faults_by_cause: dict[Cause, Count] = field(default={}, name="faults")
    restarts_by_cause: dict[Cause, Count] = field(default={}, name="restarts")
    seconds_by_cause: dict[Cause, Seconds] = field(default={}, name="seconds")
    restarts_with_known_time: Count = field(default=0, name="measured")
    repeated_steps: Count = field(default=0, name="repeated")
    repeated_seconds: Seconds = 0.0
    restarts_with_known_steps: Count = field(default=0, name="repeats_known")
    """For these, it is known how many steps were done twice."""
    faults_by_host: dict[str, dict[Cause, Count]] = field(default={}, name="hosts")
    streak: Streak = field(default_factory=Streak, name="spell")
    gap_count: Count = field(default=0, name="gaps")
    gap_seconds: Seconds = 0.0
    """The restarts after a time without nodes. They are no ``Cause``, because 0.1.27 refuses a new one."""
    pause_count: Count = field(default=0, name="pauses")
    pause_seconds: Seconds = 0.0
    """The times without nodes that followed Ctrl-C. They are neither restarts nor part of the job."""

    def add_round(self, number: int, notes: Notes, following: Notes | None) -> None:
        """Add the faults of a round. If there is a ``following`` round, also add the restart or the gap between them.

        Before a gap, this removes from ``notes`` the losses that only show that the job has stopped.
        """
        has_gap = following is not None and notes.has_gap_before(following)
        if has_gap:
            notes.drop_faults_of_stop()

        self.last_round = number
        faults = notes.faults
        self._add_faults(faults)

        if following is None:
            return
        if has_gap:
            self._add_gap(notes, following)
            return

        cause: Cause
        if faults or notes.is_decided:  # without a fault, a request or a new node has ended the round
            cause = cause_of_round([fault for fault, _host in faults])
        else:
            cause = "unknown"  # the events of this round are missing

        is_takeover = following.all_replaced_at > 0 and following.outage_seconds is None
        if is_takeover:
            following = following.after_takeover(number, notes)
        self._add_restart(number, cause, notes.hang_seconds, following)

    def _add_faults(self, faults: list[tuple[Cause, str]]) -> None:
        for cause, host in faults:
            _add(self.faults_by_cause, cause, 1)
            if host:
                _add(self.faults_by_host.setdefault(host, {}), cause, 1)

        worst_first = sorted(self.faults_by_host.items(), key=lambda item: -sum(item[1].values()))
        self.faults_by_host = dict(worst_first[:MOST_HOSTS])

    def _add_gap(self, notes: Notes, following: Notes) -> None:
        """Add the time in which the job had no nodes: from when it was last known alive until the next round formed."""
        # No node is left that has seen the steps before and after the open streak, so its outage stays unknown.
        self.end_streak()

        seconds = following.all_replaced_at - notes.alive_at
        if notes.interrupted_ids:  # the user has stopped the job with Ctrl-C, so none of this time counts as lost
            self.pause_count += 1
            self.pause_seconds = round(self.pause_seconds + seconds, 3)
        else:
            self.gap_count += 1
            self.gap_seconds = round(self.gap_seconds + seconds, 3)
            _add(self.seconds_by_cause, "waiting", notes.waited_seconds)  # the last member's wait before the gap

    def _add_restart(self, number: int, cause: Cause, hang_seconds: float, following: Notes) -> None:
        """Count the restart that ends the round ``number``, and its time, including a hang of ``hang_seconds``.

        Restarts without a training step between them are collected in a streak. Its true length, the outage, is known
        only when a node reports the first step after it.
        """
        _add(self.restarts_by_cause, cause, 1)

        # This restart begins a new streak if the round that it ends has made steps, or if no streak is open.
        has_made_steps = following.last_step_round == number
        if has_made_steps or not self.streak.restarts_by_cause:
            self.end_streak()
            self.streak.first_ended_round = number

        # The part of the time between the rounds in which nodes were lacking counts as waiting, and not for the cause.
        waiting = min(following.too_few_nodes_seconds, following.seconds_between_rounds)
        _add(self.streak.restarts_by_cause, cause, 1)
        _add(self.streak.seconds_by_cause, cause, hang_seconds + following.seconds_between_rounds - waiting)
        _add(self.streak.seconds_by_cause, "waiting", waiting)

        if following.outage_seconds is None:
            return  # no node has reported a first step in the following round, so the streak goes on

        # The outage is usable only if it begins in the same round as this streak. A node that has missed a round with
        # steps measures from an earlier one. If the node has not named the round, its outage is accepted.
        is_round_unnamed = following.last_step_round == 0
        is_about_streak = is_round_unnamed or following.last_step_round == self.streak.first_ended_round
        if not is_about_streak:
            self.end_streak()
            return

        # The steps that are done twice are known for the streak as a whole, and so for each of its restarts.
        if following.repeated_steps is not None:
            self.repeated_steps += following.repeated_steps
            self.repeated_seconds = round(self.repeated_seconds + following.repeated_seconds, 3)
            self.restarts_with_known_steps += sum(self.streak.restarts_by_cause.values())
        self.end_streak(following.outage_seconds)

    def end_streak(self, outage_seconds: float | None = None) -> None:
        """Add the time of the latest series of restarts to the sums, by cause, and begin an empty series.

        Leaders measure the time between rounds by cause. The true total is ``outage_seconds``, from the last
        training step before the series to the first after it. If that is known, the times are adjusted to add up to it.
        """
        streak = self.streak
        self.streak = Streak()
        leaders_seconds = sum(streak.seconds_by_cause.values())
        restarts = sum(streak.restarts_by_cause.values())

        factor = 1.0
        extra_per_restart = 0.0
        if outage_seconds is not None:
            self.restarts_with_known_time += restarts
            if outage_seconds < leaders_seconds:
                # Workers may make steps for a while after their round has ended. Scale all causes down alike.
                factor = outage_seconds / leaders_seconds
            else:
                # The rest is the time that the workers needed to start. Each restart gets an equal share.
                extra_per_restart = (outage_seconds - leaders_seconds) / max(1, restarts)

        causes = dict.fromkeys([*streak.restarts_by_cause, *streak.seconds_by_cause])  # each once, in a fixed order
        for cause in causes:
            measured = streak.seconds_by_cause.get(cause, 0.0) * factor
            extra = streak.restarts_by_cause.get(cause, 0) * extra_per_restart
            _add(self.seconds_by_cause, cause, measured + extra)


class JobTotals(Struct, kw_only=True, omit_defaults=True):
    """All that is remembered of a job."""

    latest_round_1_id: str = field(default="", name="first_id")
    """The id of its latest round 1; empty if that was dropped before anybody added it up."""
    began_at: str = field(default="", name="began")
    ended_at: str = field(default="", name="ended")
    outcome: str = ""
    round_count: Count = field(default=0, name="rounds")
    earlier_rounds: Count = 0
    """The rounds before the latest round 1. If a job has no nodes for so long that the backend forgets its round
    number, it counts from 1 again."""
    member_count: Count = field(default=0, name="nodes")
    """Of its last round."""
    notes_by_round: dict[Count, Notes] = field(default={}, name="notes")
    sums: Sums = field(default_factory=Sums)

    def add_event(self, event: Event) -> JobTotals:
        """Add an event to these totals in place, and return them. If the event begins another job, return new ones.

        A second round 1 need not be another job: after a long time without nodes, the same job counts from 1 again.
        """
        if isinstance(event, RoundDecided | RoundCompleted) and self._is_new_first_round(event):
            if self._is_other_job(event.round_id):
                new_totals = JobTotals(latest_round_1_id=event.round_id, began_at=event.at)
                return new_totals.add_event(event)

            # The same job goes on after a long pause, and counts from 1 again.
            self.latest_round_1_id = event.round_id
            self.earlier_rounds = self.round_count

        self._add(event)
        return self

    def _is_new_first_round(self, event: RoundDecided | RoundCompleted) -> bool:
        """Whether the event announces a round 1 that was not seen before. Each round is announced by both events."""
        return event.round == 1 and event.round_id != self.latest_round_1_id

    def _is_other_job(self, round_id: str) -> bool:
        """Whether the new round 1 with the id ``round_id`` begins another job, instead of continuing this one.

        It continues a job that has not ended, if both ids of round 1 have the same checksum of the command, or none.
        """
        if self.outcome:
            return True  # this one has ended
        if not self.latest_round_1_id:
            return True  # this job's command is unknown, so nothing shows that the new round continues it

        # The id of a round includes a checksum of the command.
        return facts_of(self.latest_round_1_id).first_command_checksum != facts_of(round_id).first_command_checksum

    def _add(self, event: Event) -> None:
        """Add an event of this job to the notes of its round. Move the rounds that become old into the sums."""
        if isinstance(event, RunClosed):
            self.ended_at = event.at
            self.outcome = event.outcome
            return
        if isinstance(event, RoundDecided):
            self.member_count = _clamp_count(event.world)

        # Events count rounds from the latest round 1, and the totals from the job's very first round.
        number = self.earlier_rounds + getattr(event, "round", 0)  # not every kind of event has a round
        if isinstance(event, ProgressResumed) and event.last_round:
            event = replace(event, last_round=self.earlier_rounds + event.last_round)

        if isinstance(event, JobStopped) and number != self.round_count:
            return  # a provisional stop counts only for the latest round; its writer has missed a round
        if number <= self.sums.last_round:
            return  # the event is late, and its round is in the sums already
        if number > LARGEST_NUMBER:
            return  # the entry is damaged
        self.notes_by_round.setdefault(number, Notes()).add(event)

        if number > self.round_count:
            self.round_count = number
            self.ended_at = self.outcome = ""  # a job that has a new round has not ended
            self._sum_up(number - OPEN_ROUNDS)

    @property
    def alive_at(self) -> float:
        """When the job was last known alive in its last round, in seconds since 1970; 0 if that is unknown."""
        return self.notes_by_round.get(self.round_count, Notes()).alive_at

    def last_wait(self, until: float | None) -> float:
        """Return the seconds for which the job has waited for a next round that has not formed, up to ``until``.

        ``until`` is a time of day, or None if the job's nodes have gone. The wait then ends when the job was last
        known to be alive, and counts as 0 if it is shorter than ``TOGETHER_SECONDS``.
        """
        notes = self.notes_by_round.get(self.round_count, Notes())
        if not notes.waited_seconds:
            return 0.0
        if until is None:
            # A short wait does not count: when a job is cancelled, its last node waits a moment for the others.
            return notes.waited_seconds if notes.waited_seconds >= TOGETHER_SECONDS else 0.0
        return round(notes.waited_seconds + max(0.0, until - notes.alive_at), 3)

    @property
    def was_interrupted(self) -> bool:
        """Ctrl-C has ended the job. The run was closed as failed only so that no node goes on."""
        return self.outcome == "failed" and bool(self.notes_by_round.get(self.round_count, Notes()).interrupted_ids)

    def sum_all_rounds(self, *, has_stopped: bool) -> Sums:
        """Return the sums of all rounds. A job ``has_stopped`` if all its nodes have gone before its end."""
        # Summing up removes the notes of the last rounds. Work on a copy, because more events may come for them.
        totals = deepcopy(self)
        if has_stopped:
            totals.notes_by_round[self.round_count].drop_faults_of_stop()
        totals._sum_up(self.round_count)

        sums = totals.sums
        sums.end_streak()

        # Each round but the first follows a restart, a gap or a pause. If fewer were counted, the backend has dropped
        # events before anybody added them up, and the cause of those restarts is unknown.
        expected = self.round_count - 1
        counted = sums.gap_count + sums.pause_count + sum(sums.restarts_by_cause.values())
        _add(sums.restarts_by_cause, "unknown", max(0, expected - counted))
        return sums

    def _sum_up(self, last: int) -> None:
        """Add the rounds up to the number ``last`` to the job's sums, and drop the separate notes on each of them."""
        for number in sorted(self.notes_by_round):
            if number > last:
                break

            following = self.notes_by_round.get(number + 1)
            if following is None and number < self.round_count:
                following = Notes()  # there was such a round, but its events are missing
            self.sums.add_round(number, self.notes_by_round.pop(number), following)


def _add(sums: dict[Cause, int] | dict[Cause, float], cause: Cause, amount: float) -> None:
    """Add to the sum of a cause. Milliseconds are enough, and keep the stored entry short."""
    amount = round(amount, 3)
    if amount:
        sums[cause] = min(round(sums.get(cause, 0) + amount, 3), LARGEST_NUMBER)  # type: ignore[assignment]


def _clamp_seconds(seconds: float) -> float:
    """The store may hold any number, but the totals must be readable again."""
    return min(seconds, 1e10) if seconds > 0 else 0.0


def _clamp_count(count: int) -> int:
    return min(max(0, count), 2**40)
