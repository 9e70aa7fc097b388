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
    began_at: float
    timeout: float
    deadline: float
    is_spare: bool = False
    """A round runs without this node. The join timeout begins anew when that round ends."""
    was_spare: bool = False

    def times_out_at(self, now: float) -> float:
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
    connecting_to: Bootstrap | None = None
    """The store of the round, while this node connects to it."""
    last_left_round: int = 0
    """The highest round that this node has left, or given up."""
    last_member_round_id: str = ""
    has_claim: bool = False
    """The record names this node's round. Otherwise the leader infers it from the list of the round's members."""
    is_past_scale_up_delay: bool = False
    """This new node has been at the barrier for ``scale_up_delay``, so a running round may restart to admit it."""
    previous_life: str = ""
    """The life of the run that had ended when this node came."""
    is_done: bool = False
    """The workers have succeeded."""
    report: Report = NO_REPORT
    """About this round or the last one. It is not cleared for the next round, because that would cost a write."""

    @property
    def is_idle(self) -> bool:
        """This node takes no part in the run."""
        return self.join is None and self.assignment is None

    @property
    def member_assignment(self) -> Assignment | None:
        """The assignment of a member; None while it is still on its way there."""
        return self.assignment if self.join is None else None

    @property
    def current_report(self) -> Report:
        """The report about the round that this node is a member of."""
        assignment = self.member_assignment
        return self.report if assignment is not None and self.report.round == assignment.round else NO_REPORT

    @property
    def needs_leader_decision(self) -> bool:
        """The workers of this member have ended or may hang, or it has failed a check. The leader must decide."""
        report = self.current_report
        return self.is_done or any((report.failure_text, report.stall, report.standstill, report.veto))

    @property
    def has_join_timeout(self) -> bool:
        """Whether the join timeout applies. With a rank it does not, unless connecting to rank 0 has failed before."""
        return self.join is not None and (self.assignment is None or self.report.failed_connect_rounds > 0)

    def joins(self, join: Joining) -> Stage:
        """``next_rendezvous()``: from any stage to the barrier."""
        return replace(
            self.leaves(),
            join=join,
            is_past_scale_up_delay=False,
            previous_life="",
            is_done=False,
            report=self.current_report,
        )

    def becomes_spare(self) -> Stage:
        """The round runs without this node: the join timeout stops."""
        if self.join is None:
            return self
        return replace(self, join=replace(self.join, is_spare=True, was_spare=True))

    def becomes_needed(self, now: float) -> Stage:
        """This node is not a spare: the join timeout runs."""
        if self.join is None or not self.join.is_spare:
            return self
        return replace(self, join=replace(self.join, deadline=self.join.times_out_at(now), is_spare=False))

    def waits_until(self, deadline: float) -> Stage:
        """The join gets more time."""
        if self.join is None:
            return self
        return replace(self, join=replace(self.join, deadline=deadline))

    def becomes_due_for_scale_up(self) -> Stage:
        """This new node has waited for ``scale_up_delay``."""
        return replace(self, is_past_scale_up_delay=True)

    def awaits_life_after(self, life: str) -> Stage:
        """This node found that life of the run ended, and waits for the next one, whose rounds count from 1 again."""
        has_had_rank = bool(self.last_member_round_id)
        # Forget a round that it gave up without being in it.
        last_left_round = self.last_left_round if has_had_rank else 0
        return replace(self, previous_life=life, last_left_round=last_left_round)

    def gets_assignment(self, assignment: Assignment, address: Bootstrap | None = None) -> Stage:
        """A round lists this node, and the address of its store is known or not yet."""
        return replace(self, assignment=assignment, connecting_to=address)

    def enters(self) -> Stage:
        """Connected: a member."""
        return replace(self, join=None, connecting_to=None)

    def claims_assignment(self) -> Stage:
        """The record names the rank from now on, if there is one."""
        return replace(self, has_claim=self.assignment is not None)

    def finishes(self, *, rejoins: bool) -> Stage:
        """The workers of this member have succeeded."""
        if self.member_assignment is None or self.is_done:
            return self
        report = dataclasses.replace(self.current_report, rejoins=rejoins)
        return replace(self.reports(report), is_done=True, has_claim=True)

    def loses_assignment(self) -> Stage:
        """Back at the barrier: the register does not name the round of the rank any more."""
        return replace(self, assignment=None, connecting_to=None, has_claim=False)

    def leaves_round(self, number: int) -> Stage:
        """Back at the barrier. This node will not enter the round with this number again."""
        round_id = self.assignment.round_id if self.assignment is not None else self.last_member_round_id
        return replace(
            self.loses_assignment(), last_left_round=max(self.last_left_round, number), last_member_round_id=round_id
        )

    def cannot_connect(self, why: str) -> Stage:
        """Rank 0 of the round that this node has just given up could not be reached."""
        report = Report(
            round=self.last_left_round, connect_error=why, failed_connect_rounds=self.report.failed_connect_rounds + 1
        )
        return replace(self, report=report)

    def reports(self, report: Report) -> Stage:
        """This member has something new to report. Each record that is written during a round also claims it."""
        assignment = self.member_assignment
        if assignment is None or report == self.current_report:
            return self
        return replace(self, report=dataclasses.replace(report, round=assignment.round), has_claim=True)

    def leaves(self) -> Stage:
        """Out of the round and away from the barrier."""
        assignment = self.member_assignment
        stage = self.loses_assignment() if assignment is None else self.leaves_round(assignment.round)
        return replace(stage, join=None)
