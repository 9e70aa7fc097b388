"""The stage of a node: one value, and all moves from one stage to the next. docs/internals/protocol.md draws them."""

from __future__ import annotations

import dataclasses

from msgspec import Struct
from msgspec.structs import replace

from rdzv_engine.machine.follow import Assignment
from rdzv_engine.machine.state.register import Bootstrap
from rdzv_engine.machine.state.report import NO_REPORT, Report
from rdzv_engine.node.base.orders import Joined, Promise


class Joining(Struct, frozen=True, kw_only=True):
    """A user waits for a round."""

    promise: Promise[Joined]
    since: float
    timeout: float
    deadline: float
    is_spare: bool = False
    """A round runs without this node. The join timeout begins anew when that round ends."""
    was_spare: bool = False

    def due(self, now: float) -> float:
        """When the join times out. A spare always has its whole timeout left."""
        return now + self.timeout if self.is_spare else self.deadline


class Stage(Struct, frozen=True, kw_only=True):
    """The stage of a node, by what it has:

    ========== ====== ====== =========
    stage      join   rank   address
    ========== ====== ====== =========
    idle
    at barrier yes
    assigned   yes    yes
    connecting yes    yes    yes
    member            yes
    ========== ====== ====== =========

    The other fields are further facts for the other nodes.
    """

    join: Joining | None = None
    assignment: Assignment | None = None
    address: Bootstrap | None = None
    """The store of the round, while this node connects to it."""
    last_round: int = 0
    """The highest round that this node has left, or given up."""
    last_round_id: str = ""
    claims: bool = False
    """The record names this node's round. Otherwise the leader infers it from the list of the round's members."""
    steady: bool = False
    """This new node has been at the barrier for ``scale_up_delay``, so a running round may restart to admit it."""
    after: str = ""
    """The life of the run that had ended when this node came."""
    done: bool = False
    """The workers have succeeded."""
    report: Report = NO_REPORT
    """About this round or the last one. It is not cleared for the next round, because that would cost a write."""

    @property
    def is_idle(self) -> bool:
        """This node takes no part in the run."""
        return self.join is None and self.assignment is None

    @property
    def member_of(self) -> Assignment | None:
        """The assignment of a member; None while it is still on its way there."""
        return self.assignment if self.join is None else None

    @property
    def own_report(self) -> Report:
        """The report about the round that this node is a member of."""
        assignment = self.member_of
        return self.report if assignment is not None and self.report.round == assignment.round else NO_REPORT

    @property
    def needs_leader(self) -> bool:
        """The workers of this member have ended or may hang, or it has failed a check. The leader must decide."""
        report = self.own_report
        return self.done or any((report.failure_text, report.stall, report.standstill, report.veto))

    @property
    def is_join_timed(self) -> bool:
        """Whether the join timeout applies. With a rank it does not, unless connecting to rank 0 has failed before."""
        return self.join is not None and (self.assignment is None or self.report.failed_connect_rounds > 0)

    def joins(self, join: Joining) -> Stage:
        """``next_rendezvous()``: from any stage to the barrier."""
        return replace(self.leaves(), join=join, steady=False, after="", done=False, report=self.own_report)

    def becomes_spare(self) -> Stage:
        """The round runs without this node: the join timeout stops."""
        if self.join is None:
            return self
        return replace(self, join=replace(self.join, is_spare=True, was_spare=True))

    def becomes_needed(self, now: float) -> Stage:
        """This node is not a spare: the join timeout runs."""
        if self.join is None or not self.join.is_spare:
            return self
        return replace(self, join=replace(self.join, deadline=self.join.due(now), is_spare=False))

    def waits_until(self, deadline: float) -> Stage:
        """The join gets more time."""
        if self.join is None:
            return self
        return replace(self, join=replace(self.join, deadline=deadline))

    def becomes_steady(self) -> Stage:
        """This new node has waited for ``scale_up_delay``."""
        return replace(self, steady=True)

    def comes_after(self, life: str) -> Stage:
        """This node found that life of the run ended, and waits for the next one, whose rounds count from 1 again."""
        has_had_rank = bool(self.last_round_id)
        last_round = self.last_round if has_had_rank else 0  # forget a round that it gave up without being in it
        return replace(self, after=life, last_round=last_round)

    def gets_assignment(self, assignment: Assignment, address: Bootstrap | None = None) -> Stage:
        """A round lists this node, and the address of its store is known or not yet."""
        return replace(self, assignment=assignment, address=address)

    def enters(self) -> Stage:
        """Connected: a member."""
        return replace(self, join=None, address=None)

    def claims_assignment(self) -> Stage:
        """The record names the rank from now on, if there is one."""
        return replace(self, claims=self.assignment is not None)

    def finishes(self, *, rejoins: bool) -> Stage:
        """The workers of this member have succeeded."""
        if self.member_of is None or self.done:
            return self
        report = dataclasses.replace(self.own_report, rejoins=rejoins)
        return replace(self.reports(report), done=True, claims=True)

    def loses_assignment(self) -> Stage:
        """Back at the barrier: the register does not name the round of the rank any more."""
        return replace(self, assignment=None, address=None, claims=False)

    def gives_up(self, number: int) -> Stage:
        """Back at the barrier. This node will not enter the round with this number again."""
        round_id = self.assignment.round_id if self.assignment is not None else self.last_round_id
        return replace(self.loses_assignment(), last_round=max(self.last_round, number), last_round_id=round_id)

    def cannot_connect(self, why: str) -> Stage:
        """Rank 0 of the round that this node has just given up could not be reached."""
        report = Report(
            round=self.last_round, connect_error=why, failed_connect_rounds=self.report.failed_connect_rounds + 1
        )
        return replace(self, report=report)

    def reports(self, report: Report) -> Stage:
        """This member has something new to report. Each record that is written during a round also claims it."""
        assignment = self.member_of
        if assignment is None or report == self.own_report:
            return self
        return replace(self, report=dataclasses.replace(report, round=assignment.round), claims=True)

    def leaves(self) -> Stage:
        """Out of the round and away from the barrier."""
        assignment = self.member_of
        stage = self.loses_assignment() if assignment is None else self.gives_up(assignment.round)
        return replace(stage, join=None)
