"""The invariants of the protocol, checked on what the store was told, what sessions returned, and how long it took.

The names are those of the design: I1 agreement, I2 validity, I3 monotone, I4 no overlap, I5 final, I6 no zombies,
I7 progress, I8 economy, I9 truth, I10 resilience, I11 clean start (in ``next_job.py``). Two more watch the
simulator's own subject: ``calm`` (restarts come to an end when the faults do), and ``sound`` (a session neither breaks
nor spins).
"""

from __future__ import annotations

import traceback
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, cast

from rdzv_core.errors import RendezvousTimeoutError
from rdzv_engine.machine.decide import HOLD_INTERVALS
from rdzv_engine.machine.follow import Assignment
from rdzv_engine.machine.record import Record
from rdzv_engine.machine.register import Closed, Register
from rdzv_engine.node.contact import LAG
from rdzv_engine.node.leading import STALE
from rdzv_engine.node.orders import Call, Close, Joined
from rdzv_engine.node.presence import stretch_for
from rdzv_engine.wire import decode_page, decode_record, decode_register
from tests.simulator.journal import Broken
from tests.simulator.plan import CALL_SECONDS, Deaf, FailWorkers, FullStore, Rollback, SlowStore, Stall, Weather

if TYPE_CHECKING:
    from tests.simulator.node import Node
    from tests.simulator.world import World

__all__ = ["Broken", "Laws"]

TICK = 1.0
"""Seconds between two looks at what only time can break."""

SLACK = 2.0
"""Seconds allowed for latencies beyond what a law allows."""

AT_ONCE = 0.2
"""Seconds within which survivors are told of a member that left."""

CALLS_IN_A_ROW = 30
"""Calls, one after the other, from a fault to the next round, with the keep-alives that are due on a slow store."""

CALLS_TO_LEAVE = 4
"""Calls until a member has heard of a restart, and has said that it has left. ``leave_timeout`` must allow for them."""

INFORMED_UP_TO = 2.0
"""Seconds by which each answer may be late, while a leader still stays informed."""

MOST_COMMANDS = 6
"""Commands per node and round (I8)."""


@dataclass(slots=True)
class _Asked:
    """What a node knew when it asked for a write of the register."""

    at: float
    closes_own: str | None
    """It closes because a user asked it to, if the register names this round."""
    live: tuple[str, ...]
    """The ids that it believed to be live."""


@dataclass(slots=True)
class _Round:
    """A round that was decided."""

    register: Register
    by: str
    """The leader that formed it."""
    at: float
    told_at: float | None = None
    """When its members were first told to re-form."""
    returned: dict[str, Joined] = field(default_factory=dict)
    left_alive: frozenset[str] = frozenset()
    """Ids that the next decision took for live: none of them may return from this round any more."""


class Laws:
    """The watch over one world. Each method is told of one thing, and raises :class:`Broken`."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.plan = world.plan
        self.quiet_since = 0.0
        """When the last fault, or the last coming or going of a node, was over."""
        self._slow = [fault for fault in self.plan.faults if isinstance(fault, SlowStore)]
        self._only_slow_since = replace(self.plan, faults=tuple({*self.plan.faults} - {*self._slow})).last_fault
        """Like ``quiet_since``, except that the store may still be slow."""
        self._delay = 0.0
        """The longest delay of the store that may still be felt, to the tick."""
        self._uninformed_since: dict[str, float] = {}
        self._untold_since: dict[str, float] = {}
        self.rounds: dict[str, _Round] = {}
        self.latest: _Round | None = None
        self.closed: dict[str, Register] = {}
        """By life."""
        self._ends: set[Closed] = set()
        self._closed_at = 0.0
        self._was_restored = False
        """A node has written a round into an empty register again, after a loss of data or after it had expired."""
        self._loss_written_at: dict[tuple[str, int, str], float] = {}
        """When the store first took a register that names a loss, by its round's id, its loss and its reason."""
        self._seats: dict[str, dict[str, int]] = {}
        self._records: dict[str, Record] = {}
        """By id, the last record that made a node a candidate."""
        self._elsewhere_since: dict[str, float] = {}
        """Since when the record of a node says that it is in a round, or done: no candidate."""
        self._life_of: dict[str, str] = {}
        """By id, the life in which a node has returned from a round."""
        self._unaware_since: dict[str, float] = {}
        self._unknown_since: dict[str, float] = {}
        self._vouched_since: dict[str, float] = {}
        self._kept_since: dict[str, float] = {}
        self._ended_at: dict[str, float] = {}
        self._rounds_since_quiet = 0
        self._spare_for: dict[str, float] = {}
        """Seconds that a node at the barrier has been a spare, to the tick."""
        self._withdrawn_at: dict[str, float] = {}
        self._live_since: dict[str, float] = {}
        """Since when the store has held a record of a node without a break."""
        self._commands: dict[str, tuple[int, int]] = {}
        """How many rounds there had been, and how many commands, when a node went to the barrier."""

    @property
    def bound(self) -> float:
        """Seconds after the last fault within which a round must complete (I7).

        Rule 13 adds its hold, and rule 16 the time that an overstayer is given.
        """
        plan = self.plan
        if plan.again_after is not None and all(isinstance(f, FailWorkers) for f in plan.faults):
            # Every node says that it goes, so nothing waits for a TTL.
            late = plan.scale_up_delay if plan.min_nodes < len(plan.nodes) else 0.0
            return plan.last_call + 5.0 + plan.again_after + plan.slow_stop + late
        has_lost_data = self.world.data_lost_at is not None or self._was_restored
        hold = HOLD_INTERVALS * plan.interval if has_lost_data else 0.0
        stay = plan.leave_timeout if any(isinstance(f, Deaf) for f in plan.faults) else plan.slow_stop
        if any(isinstance(f, Weather) and f.lose_push for f in plan.faults):
            stay += plan.interval  # a leader that hears nothing of the roster reads it at every other keep-alive
        if plan.restart_on_node_loss != "always":
            stay += plan.bootstrap_timeout  # nobody is told that rank 0 is dead
        return plan.last_call + plan.ttl + plan.interval + 1.0 + SLACK + hold + stay

    @property
    def _stretch(self) -> int:
        """By how much nodes may have stretched their intervals and TTLs."""
        return stretch_for(self._delay + 0.01, self.plan.interval)

    @property
    def _time_to_learn(self) -> float:
        """Seconds within which a node that reaches the store acts on what stands there (I6)."""
        calls = 4 if self.world.data_lost_at is None else 8  # it first reads the history, and writes what was lost
        return self._stretch * self.plan.interval + SLACK + calls * self._delay

    def disturb(self, until: float | None = None, *, is_slowness: bool = False) -> None:
        """Something happened, or goes on until then, that restarts the time within which all must be well."""
        until = self.world.agenda.now if until is None else until
        self.quiet_since = max(self.quiet_since, until)
        self._only_slow_since = max(self._only_slow_since, self.world.agenda.now if is_slowness else until)
        self._rounds_since_quiet = 0

    # --- the store ---------------------------------------------------------------------------------------

    def asked(self, node: Node, call: Call) -> _Asked:
        """A node asks for a write of the register."""
        session = node.session
        closes_own = None
        request = next(iter(session.requests.pending), None)
        if isinstance(request, Close) and request.only_own:
            assignment = session.follower.stage.member_of
            closes_own = assignment.round_id if assignment is not None else ""
        register = decode_register(cast("bytes", call.args[0]))
        new_round = register.round_id and register.round_id not in self.rounds
        return _Asked(at=self.world.agenda.now, closes_own=closes_own, live=node.believed_live if new_round else ())

    def applied(self, node: Node, call: Call, asked: Any, before: Register | None, answer: Any) -> None:
        """The store did what a node asked for."""
        args: Any = call.args
        if call.name in ("announce", "keep_alive") and answer.known:
            self.world.second_job.record_renewed(node)

        match call.name:
            case "set_state" | "set_state_for" if answer is not None and answer[2]:
                self._wrote(node, decode_register(args[0]), before, asked)
            case "announce" if answer.known:
                record = decode_record(args[2])
                self._live_since.setdefault(node.node_id, self.world.agenda.now)
                if record.claim is None and not record.done:
                    self._records[node.node_id] = record
                    self._elsewhere_since.pop(node.node_id, None)
                else:
                    self._elsewhere_since.setdefault(node.node_id, self.world.agenda.now)
            case "withdraw" if args[0] == node.node_id:
                self._withdrew(node)
            case "withdraw":
                self._withdrawn_at[args[0]] = self.world.agenda.now
            case "publish":
                group, pages, _ = args
                seats: dict[str, int] = {}
                for page in pages:
                    seats.update(decode_page(page).ranks)
                self._seats.setdefault(group, seats)

    def _withdrew(self, node: Node) -> None:
        """I7: the others know at once that a member has left, if nothing keeps anybody from the store."""
        self._withdrawn_at[node.node_id] = self.world.agenda.now
        register = self.world.register
        if (
            register is None
            or register.closed is not None
            or node.node_id not in self._seats.get(register.round_id, ())
        ):
            return
        if (
            node.assignment is None
            or node.assignment.round_id != register.round_id
            or node.assignment.rank in register.finished_ranks
        ):
            return
        leader = self.world.by_id.get(self.world.led_by)
        absent = node.unwell_at > self.world.agenda.now - self.plan.ttl
        if leader is None or not leader.alive or register.rollcall or absent:
            return
        self.world.agenda.after(AT_ONCE, self._know_at_once, node, node.assignment, self.world.agenda.now)

    def _know_at_once(self, node: Node, assignment: Assignment, at: float) -> None:
        register = self.world.register
        nodes = [n for n in self.world.nodes if self.world.plays_by_the_rules(n)]
        long_ago = at - self.plan.interval
        calm = all(n.fine_since is not None and n.fine_since < long_ago for n in nodes)
        calm = calm and all(n.unwell_at < at - 2 * self.plan.ttl for n in nodes)
        if not nodes or not calm or self.world.data_lost_at is not None or self.plan.restart_on_node_loss != "always":
            return
        if (
            register is not None
            and register.round_id == assignment.round_id
            and not register.must_restart
            and assignment.rank not in register.finished_ranks  # a member that had finished is listed instead
            and register.notice is None  # the others keep their time to save, and Verdicts checks its end
            and not self.world.is_closed
        ):
            raise Broken("I7", f"{node} left at {at:.3f}, and {AT_ONCE} s later nobody has told the others")

    def _wrote(self, node: Node, after: Register, before: Register | None, asked: _Asked) -> None:
        if before is None and after.round_id in self.rounds:
            self._was_restored = True
        if after.lost:
            self._loss_written_at.setdefault((after.round_id, after.lost, after.reason), self.world.agenda.now)

        if before is not None and self.world.key != node.key:
            self._replaces_other_key(node, after, before)
            if not after.round_id:
                return
            before = None
        if before is not None and before.life != after.life:
            self._begins_anew(node, after, before)
        elif before is not None:
            if after.revision <= before.revision:
                raise Broken("I3", f"{node} wrote revision {after.revision} over revision {before.revision}")
            if after.round < before.round and not after.is_closed_by_hand:
                raise Broken("I3", f"{node} wrote round {after.round} over round {before.round}")
            if before.closed is not None and after.closed != before.closed and not after.is_closed_by_hand:
                self._replaces_end(node, after, before)
        if after.closed is None and after.life in self.closed:
            self._opens_again(node, self.closed[after.life])
        if after.closed is not None and after.closed.outcome == "success":
            self._is_done(f"{node} closed the run", after.round_id)
        if after.closed is not None:
            if before is None or before.closed is None:
                self._closed(node, after, before, asked)
                self._may_fail(node, after)
                self._closed_at = self.world.agenda.now
            self.closed.setdefault(after.life, after)
            self._ends.add(after.closed)
        if after.round_id and after.round_id not in self.rounds:
            self._decided(node, after, before, asked)
        if before is not None and before.round_id == after.round_id and not before.must_restart and after.waiting:
            self._for_good_reason(node, after)
        if before is not None and before.round_id == after.round_id and not before.must_restart:
            self._lets_save(node, after, before)
        if before is not None and before.round_id == after.round_id and not before.lost and after.lost:
            self._told_of_lost(node, after)
        known = self.rounds.get(after.round_id)
        if known is not None and (after.must_restart or after.closed) and known.told_at is None:
            known.told_at = self.world.agenda.now

    def _lets_save(self, node: Node, after: Register, before: Register) -> None:
        """Fair: workers that have long asked for notices get one before a new node restarts them (rule 19)."""
        now = self.world.agenda.now
        if self.plan.leave_notice and after.notice and after.notice != before.notice:
            self.disturb(now + after.notice.seconds)
        self._lets_write(node, after, before)
        if not (self.plan.leave_notice and after.planned and after.waiting) or after.restart:
            return
        members = [self.world.by_id[name] for name in self._seats[after.round_id]]
        have_asked = all(m.alive and m.stage.own_report.time_to_save and m.agent.since < now - SLACK for m in members)
        if have_asked and self.world.data_lost_at is None and all(map(self._had_time, (node, *members))):
            raise Broken("fair", f"{node} restarts round {after.round} for a new node, and gives no notice")

    def _lets_write(self, node: Node, after: Register, before: Register) -> None:
        """Fair: the end of a soft notice cuts no save that is less than five minutes long (rule 19)."""
        ends_soft_notice = before.notice and before.notice.soft and after.restart and not before.must_restart
        if not ends_soft_notice or after.trouble or self.plan.slow_save > 290 or self.world.data_lost_at is not None:
            return
        for member in (self.world.by_id[name] for name in self._seats.get(after.round_id, ())):
            if member.alive and member.agent.is_writing and self._had_time(member) and self._had_time(node):
                raise Broken("fair", f"{node} ends a soft notice while the workers of {member} write")

    def _replaces_other_key(self, node: Node, after: Register, before: Register) -> None:
        """I10: no node takes the run from a job whose members reach the store, unless that job had lost it before."""
        self.disturb()
        members = [self.world.by_id[name] for name in self._seats.get(before.round_id, ())]
        is_live = any(m.alive and m.agent.is_in_round and self._had_time(m) for m in members)
        if is_live and before.closed is None and after.after != before.life:
            raise Broken("I10", f"{node} took the run from a live job with another run key")

    def _replaces_end(self, node: Node, after: Register, before: Register) -> None:
        """I5: only what the store had lost replaces an end, and nothing replaces a close by hand."""
        is_newer_round = after.round > before.round and after.round_id in self.rounds
        assert before.closed is not None
        is_other_end = after.closed is not None and before.closed.outcome in ("failed", after.closed.outcome)
        if before.closed.by_hand or not (is_newer_round or (is_other_end and after.closed in self._ends)):
            raise Broken("I5", f"{node} wrote revision {after.revision} over a closed register")
        self.closed.pop(after.life, None)

    def _opens_again(self, node: Node, end: Register) -> None:
        """I5: unless the store has lost data, no node doubts an end. Without a history, that has two limits."""
        has_expired = end.is_closed_by_hand or self.world.agenda.now > self._closed_at + self.world.settings_of(0).keep
        if self.world.data_lost_at is None and (end.life in self.world.remembered or not has_expired):
            raise Broken("I5", f"{node} opened a life again that was {end.closed}")

    def _is_done(self, claim: str, round_id: str) -> None:
        """I9: no success unless the workers themselves know that the work is done."""
        register = self.rounds[round_id].register
        if not self.world.job.crew(round_id, register.world).has_finished:
            raise Broken("I9", f"{claim} as a success, but the workers of round {register.round} have not finished")

    def _may_fail(self, node: Node, after: Register) -> None:
        """I10: a job that has restarts and enough nodes does not fail, and a loss costs no restart."""
        assert after.closed is not None
        if after.closed.outcome != "failed" or after.closed in self._ends or (after.ledger and after.ledger.gave_up):
            return
        members = [self.world.by_id[name] for name in self._seats.get(after.round_id, ())]
        if after.is_abandoned and not any(m.alive and m.agent.is_in_round and self._had_time(m) for m in members):
            return
        if any(member.agent.faults > self.plan.max_restarts for member in members):
            return
        gone = [m for m in members if m.node_id in self._withdrawn_at or m.unwell_at > 0 or not m.agent.is_in_round]
        if gone and self.plan.restart_on_node_loss != "always":
            return  # its owner has asked for no restart at a loss
        # Without its store, a node can neither say why it leaves, nor learn that its peer was lost.
        was_cut_off = self.world.data_lost_at is not None or any(n.unwell_at > 0 for n in self.world.by_id.values())
        is_blind = was_cut_off or any(
            isinstance(fault, Stall | FullStore | Weather | Deaf) for fault in self.plan.faults
        )
        if after.fails_at_loss and gone and (is_blind or not all(m.agent.was_preempted for m in gone)):
            return
        if (is_blind or self.plan.closes_at_once) and any(member.agent.has_no_restart for member in members):
            return
        raise Broken("I10", f"{node} closed a job that has restarts as failed: {after.closed.reason}")

    def _begins_anew(self, node: Node, after: Register, before: Register) -> None:
        """I3, I5: another life begins only when one has ended, and only with nodes that came after its end."""
        if after.round_id in self.rounds and after.after == before.life and not before.is_closed_by_hand:
            return  # the store had fallen back to the life before
        if before.closed is None:
            raise Broken("I3", f"{node} overwrote life {before.life} with life {after.life}")
        if before.closed.by_hand:
            raise Broken("I5", f"{node} began a run anew that somebody had closed")

    def _for_good_reason(self, node: Node, after: Register) -> None:
        """A round that stands is re-formed only for a newcomer that has come to stay (rule 7)."""
        members = [self.world.by_id[n] for n in self._seats.get(after.round_id, ())]
        silent_for = 2 * self.plan.ttl
        if after.lost or any(
            m.stage.last_round >= after.round or m.agent.state in ("leaving", "gone") or m.node_id in self._withdrawn_at
            for m in members
        ):
            return
        if any(m.stage.own_report.failure for m in members):
            return
        if any(m.fine_since is None or m.unwell_at > self.world.agenda.now - silent_for for m in members):
            return
        formed, live = self.rounds.get(after.round_id), self.world.live_ids
        if formed is not None and formed.told_at is not None:
            return  # a store that fell back is only told once more
        if formed is None or formed.by != node.node_id:
            records = [self._records[n] for n in live if n in self._records]
            if any(r.steady and r.last_round < after.round - 1 for r in records):
                return  # it may have overstayed in the round before; only the leader that formed this one knows
        since = self.world.agenda.now - self.plan.scale_up_delay
        waiting = [self.world.by_id[n] for n in live]  # also those that died since they said so
        if not any(n.agent.since <= since + SLACK and n.assignment is None for n in waiting):
            raise Broken("calm", f"{node} disturbs round {after.round}, which stands, for newcomers of a moment")

    def _closed(self, node: Node, after: Register, before: Register | None, asked: _Asked) -> None:
        if asked.closes_own is None or after.is_closed_by_hand:
            return  # not its shutdown(): it writes what the store has lost
        named = before.round_id if before is not None else after.round_id
        if named != asked.closes_own:
            raise Broken(
                "I5", f"{node} of round {asked.closes_own or 'none'} closed the run while it was in round {named}"
            )

    def _decided(self, node: Node, after: Register, before: Register | None, asked: _Asked) -> None:
        rules, seats = after.rules, self._seats.get(after.round_id)
        if seats is None:
            raise Broken("I2", f"{node} wrote round {after.round} before its pages")
        if sorted(seats.values()) != list(range(after.world)):
            raise Broken("I1", f"round {after.round} of {after.world} has the ranks {sorted(seats.values())}")
        if not rules.min_nodes <= after.world <= rules.max_nodes:
            raise Broken("I2", f"round {after.round} has {after.world} members; rules: {rules}")
        for member in seats:
            if self.world.data_lost_at is not None and not self.world.by_id[member].alive:
                continue  # the store has brought an old record of it back
            record = self._records.get(member)
            last = before if before is not None and before.life == after.life else after
            if record is not None and last.drain_reason(member, record.addr):
                raise Broken("I2", f"{member} is in round {after.round}, and is to stay out")
            if record is None or record.last_round >= after.round:
                raise Broken("I2", f"{member} is in round {after.round} and had not announced for it")
            elsewhere = self.world.agenda.now - self._elsewhere_since.get(member, self.world.agenda.now)
            if elsewhere > STALE + 1.0 and self.world.agenda.now - asked.at <= CALL_SECONDS:
                raise Broken(
                    "I2", f"{member} is in round {after.round}; its record has said for {elsewhere:.1f} s: in another"
                )
            if (record.min_nodes, record.max_nodes) != (rules.min_nodes, rules.max_nodes):
                raise Broken("I2", f"{member} is in round {after.round} and plays by other rules")
        self._is_open(node, after, before)
        self.world.second_job.decided(after, set(seats))
        for member in seats:
            life = self._life_of.get(member, after.life)
            is_aware = self._had_time(self.world.by_id[member]) and self.world.data_lost_at is None
            if life in self.closed and life != after.life and is_aware:
                raise Broken("I5", f"{member} is in round {after.round} of a life after its own, which has ended")
        self._is_unfinished(node, after, before)
        unreadable = before is None or before.rollcall or before.closed is not None
        if before is not None and self.latest is not None and before.round_id != self.latest.register.round_id:
            unreadable = True  # the store has lost the last round, so nobody learns of a seat in it any more
        self._no_overlap(node, after, asked, unreadable=unreadable)
        self._rounds_since_quiet += 1
        most = 4 + 2 * len(self.plan.nodes)
        if self._rounds_since_quiet > most and self.world.agenda.now > self.world.last_fault:
            raise Broken("calm", f"{self._rounds_since_quiet} rounds were formed since the last fault")
        self.latest = self.rounds[after.round_id] = _Round(register=after, by=node.node_id, at=self.world.agenda.now)

    def _is_unfinished(self, node: Node, after: Register, before: Register | None) -> None:
        """I5: when all members of a round have finished, the job is done, and nobody begins it again."""
        previous = self.latest
        if previous is None or before is None or before.round_id != previous.register.round_id:
            return
        if self.world.data_lost_at is not None or after.life in self.closed or before.closed is not None:
            return  # also if an old node has brought a life back whose end nobody remembers
        members = [self.world.by_id[n] for n in self._seats[previous.register.round_id]]
        if all(m.agent.finished == previous.register.round_id and self._could_say_so(m) for m in members):
            raise Broken("I5", f"{node} formed round {after.round}; all members of the one before had finished the job")

    def _could_say_so(self, node: Node) -> bool:
        """Nothing kept a node from telling the others that it has finished, and from closing the run."""
        if not node.alive:
            return node.agent.outcome == "success" and node.agent.could_close
        return node.fine_since is not None and node.unwell_at < self.world.agenda.now - 2 * self.plan.ttl

    def _had_time(self, node: Node) -> bool:
        """Nothing has kept a node from the store for an interval, so it knows what stands there."""
        return node.fine_since is not None and node.fine_since < self.world.agenda.now - self.plan.interval - SLACK

    def _is_open(self, node: Node, after: Register, before: Register | None) -> None:
        """I5: no round is formed after the end, nor after a loss of data if somebody still knew better."""
        if before is not None and before.closed is not None and before.life == after.life:
            raise Broken("I5", f"{node} formed round {after.round} in a closed run")
        if after.life not in self.closed:
            return
        for other in self.world.nodes:
            known = other.session.replica.known
            knew = known is not None and known.life == after.life and known.closed is not None
            if knew and self._had_time(other):
                raise Broken("I5", f"{node} formed round {after.round}, though {other} knew that the run was closed")

    def _no_overlap(self, node: Node, after: Register, asked: _Asked, *, unreadable: bool) -> None:
        """I4: whoever is in the last round and could be known to be there has left it."""
        previous, now = self.latest, self.world.agenda.now
        if previous is None:
            return
        told_at = previous.told_at
        if told_at is not None and now - told_at >= self.plan.leave_timeout - SLACK:
            return
        in_time = now - asked.at <= CALL_SECONDS
        seen = set(asked.live)
        for node_id in self._seats[previous.register.round_id]:
            other = self.world.by_id[node_id]
            if other is node or not self._is_in(other, previous, unreadable=unreadable):
                continue
            round_is = f"{node} formed round {after.round} while {node_id} is in round {previous.register.round}"
            if node_id in seen and not self._excused(other):
                raise Broken("I4", f"{round_is}, and the decision's roster shows it live")
            held_for = now - self._live_since.get(node_id, now)
            if in_time and held_for > STALE + CALL_SECONDS + 1.0 and not self._excused(other):
                raise Broken("I4", f"{round_is}, and the store has shown it live for {held_for:.1f} s")
            lost_at = self.world.data_lost_at
            had_time = self._had_time(other)
            was_withdrawn = node_id in self._withdrawn_at  # by another node, in error
            if lost_at is not None and had_time and not was_withdrawn and other.unwell_at < lost_at - self.plan.ttl:
                raise Broken("I4", f"{round_is}, {now - lost_at:.1f} s after a loss of data, and nothing kept it away")
        previous.left_alive = frozenset(seen - {node.node_id})

    def _is_in(self, node: Node, formed: _Round, *, unreadable: bool) -> bool:
        """The node is in this round, as it sees it itself; or may still learn from its page that it is."""
        stage, register = node.stage, formed.register
        if not node.alive or stage.done or stage.last_round >= register.round:
            return False
        return not unreadable if stage.assignment is None else stage.assignment.round_id == register.round_id

    def _excused(self, node: Node) -> bool:
        """After a loss of data, a node that could not be asked within the hold counts as silent."""
        if self.world.data_lost_at is None:
            return False
        return node.fine_since is None or self.world.agenda.now - node.fine_since < self.plan.ttl

    def _told_of_lost(self, node: Node, after: Register) -> None:
        """Calm: no member is called lost that lives, and that nothing but the store itself kept away."""
        now, plan = self.world.agenda.now, self.plan
        written_at = self._loss_written_at[after.round_id, after.lost, after.reason]
        data_lost_at = self.world.data_lost_at
        if data_lost_at is not None and written_at < data_lost_at:
            return  # this is no new decision: a node restores what the store has lost (rule 13)

        for fault in plan.faults:
            if (
                isinstance(fault, Rollback)
                and fault.lost > plan.ttl - 2 * plan.interval
                and 0 <= now - fault.at < plan.ttl
            ):
                return  # the records are so old that some expire before their nodes send the next keep-alive
        healthy = 0
        for node_id in self._seats.get(after.round_id, ()):
            other = self.world.by_id[node_id]
            assignment = other.assignment
            here = (
                other.alive
                and assignment is not None
                and assignment.round_id == after.round_id
                and other.agent.is_in_round
            )
            withdrew = self._withdrawn_at.get(node_id, -self.plan.ttl) > now - self.plan.ttl
            healthy += (
                here and not withdrew and other.fine_since is not None and other.unwell_at < now - 2 * self.plan.ttl
            )
        if after.lost > after.world - healthy:
            raise Broken(
                "calm",
                f"{node} calls {after.lost} of {after.world} members of round {after.round} lost; {healthy} are well",
            )

    def records_changed(self) -> None:
        """The roster has changed: forget who is gone."""
        live = self.world.live_ids
        if len(self._live_since) <= len(live):
            return
        for node_id in [n for n in self._live_since if n not in live]:
            del self._live_since[node_id]

    # --- the nodes ---------------------------------------------------------------------------------------

    def joins(self, node: Node) -> None:
        """A node goes to the barrier."""
        self._spare_for[node.node_id] = 0.0
        self._commands[node.node_id] = len(self.rounds), _commands(node)

    def returned(self, node: Node, joined: Joined) -> None:
        """A node returns from a round."""
        assignment = joined.assignment
        formed = self.rounds.get(assignment.round_id)
        if formed is None:
            raise Broken(
                "I1", f"{node} returned from round {assignment.round} ({assignment.round_id}), which nobody formed"
            )
        members = self._seats[assignment.round_id]
        if members.get(node.node_id) != assignment.rank or assignment.world != len(members):
            raise Broken("I1", f"{node} returned as {assignment.rank} of {assignment.world}; the pages say {members}")
        first_id, first = next(iter(formed.returned.items()), (node.node_id, joined))
        if (first.assignment.world, first.assignment.round, first.address) != (
            assignment.world,
            assignment.round,
            joined.address,
        ):
            raise Broken("I1", f"{node} returned {joined}, {first_id} {first}")
        formed.returned[node.node_id] = joined
        self._life_of[node.node_id] = assignment.life
        is_restored = self.world.register is not None and self.world.register.round_id == assignment.round_id
        if node.node_id in formed.left_alive and self.latest is not formed and not is_restored:
            raise Broken("I4", f"{node} returned from round {assignment.round} after the next was formed with it alive")
        stored = node.session.replica.stored
        if stored is not None and stored.closed is not None and stored.life == assignment.life:
            raise Broken("I5", f"{node} returned from round {assignment.round} and knew that the run was closed")
        self._count_commands(node)

    def _count_commands(self, node: Node) -> None:
        in_time = self.world.agenda.now - node.agent.since < self.plan.join_timeout
        has_faults = self.plan.faults or self.plan.next_job or any(place.flaps for place in self.plan.nodes)
        is_next_job = node.stage.after and not self.world.plays_by_the_rules(node)  # it has looked at the first too
        if has_faults or is_next_job or node.leading is not None or not in_time:
            return
        since, before = self._commands[node.node_id]
        used = _commands(node) - before
        if used > MOST_COMMANDS * max(1, len(self.rounds) - since):
            raise Broken("I8", f"{node} used {used} commands for one round: {node.calls}")

    def join_failed(self, node: Node, error: BaseException) -> None:
        """A node's join raised."""
        self.world.second_job.join_failed(node, error)
        if isinstance(error, RendezvousTimeoutError):
            self._timed_out(node)

    def _timed_out(self, node: Node) -> None:
        """I7: a node gives up only after its whole time at the barrier, and only if it has no seat."""
        now = self.world.agenda.now
        waited = now - node.agent.since - self._spare_for.pop(node.node_id, 0.0)
        if waited < self.plan.join_timeout / 2:
            raise Broken(
                "I7", f"{node} timed out after {waited:.1f} s at the barrier, not counting its time as a spare"
            )
        register, formed = self.world.register, self.latest
        if register is None or formed is None or register.round_id != formed.register.round_id:
            return
        if register.closed is not None:
            return  # it heard nothing of the round until the run had ended, and waits for the next life
        seated = node.node_id in self._seats[register.round_id] and register.round > node.stage.last_round
        withdrawn_at = self._withdrawn_at.get(node.node_id, 0.0)
        if (
            seated
            and not register.lost
            and self.world.has_pages(register)
            and formed.at < withdrawn_at
            and node.fine_since is not None
        ):
            raise Broken("I7", f"{node} timed out with a seat in round {register.round}")

    def ended(self, node: Node) -> None:
        """A node is gone, one way or another."""
        self._ended_at[node.node_id] = self.world.agenda.now
        self.disturb()

    def session_fault(self, node: Node, fault: Exception) -> None:
        """A session raised what it must not."""
        trace = "".join(traceback.format_exception(fault))
        raise Broken("sound", f"the session of {node} broke: {trace}")

    def check_session(self, node: Node) -> None:
        """The parts of a session must fit together."""
        session, stage, replica = node.session, node.stage, node.session.replica
        contradictions = {
            "an address without a seat": stage.address is not None and stage.assignment is None,
            "an address of a member": stage.address is not None and stage.join is None,
            "a claim without a seat": stage.claims and stage.assignment is None,
            "done, and waits for a round": stage.done and stage.join is not None,
            "leads, and is not in the store": session.lease.tenure is not None and not session.presence.is_announced,
            "a register without a token": replica.is_read
            and not replica.has_other_key
            and (replica.stored is None) != (replica.token is None),
            "waits for others, and is no member": session.follower.waiting > 0 and stage.member_of is None,
        }
        if any(contradictions.values()):
            found = ", ".join(what for what, is_so in contradictions.items() if is_so)
            raise Broken("sound", f"the session of {node} contradicts itself: {found}")

    def spins(self, node: Node) -> None:
        """A session gives orders without end while no time passes."""
        raise Broken("sound", f"the session of {node} spins; its story: {'; '.join(node.session.reporter.story)}")

    # --- time --------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Look at all who wait, once in a while."""
        if self._slow:
            self._delay = max((fault.delay for fault in self._slow if self._is_felt(fault)), default=0.0)
        for node in self.world.nodes:
            self._knows_its_place(node)
            self._hears_from_peers(node)
            self._is_known(node)
            self._is_released(node)
            self._waits_no_longer_than_told(node)
            self._count_as_spare(node)
            self._vouches_for_the_living(node)
        self._leader_gives_way()
        self._progress()

    def _is_felt(self, fault: SlowStore) -> bool:
        """The store is slow, or a record that was stretched may still be there."""
        stretch = stretch_for(fault.delay + 0.01, self.plan.interval)
        return fault.at <= self.world.agenda.now <= fault.end + (stretch * self.plan.ttl if stretch > 1 else 0.0)

    def _hears_from_peers(self, node: Node) -> None:
        """I6: a member without its store stops its workers if a node that it is connected to knows that it must."""
        assignment, session, now = node.assignment, node.session, self.world.agenda.now
        is_deaf = not self.world.network.reaches(node) and not node.paused and node.agent.state == "running"
        if (
            is_deaf
            and assignment is not None
            and not (session.follower.waiting or session.failure or node.stage.own_report.failure)
        ):
            known = [peer.session.replica.known for peer in self.world.bootstrap.peers_of(node) if not peer.paused]
            if any(_ends_round(register, assignment) for register in known):
                limit = (
                    session.contact.at_risk_after + session.cut_off_members.pause + CALL_SECONDS + SLACK + self._delay
                )
                if now - self._untold_since.setdefault(node.node_id, now) > limit:
                    raise Broken("I6", f"{node} runs round {assignment.round}, and its peer knows that this is over")
                return
        self._untold_since.pop(node.node_id, None)

    def _leader_gives_way(self) -> None:
        """I7: a node that is slow or gets no answers does not keep the lease while another could be informed."""
        leader, plan, now = self.world.by_id.get(self.world.lease_owner), self.plan, self.world.agenda.now
        since, self._uninformed_since = self._uninformed_since, {}
        if (
            leader is None
            or not leader.alive
            or leader.paused
            or leader.session.contact.is_informed(leader.clock.monotonic())
        ):
            return
        is_deaf = not self.world.network.reaches(leader)
        if not is_deaf and not (self.world.network.delay(leader) and leader.served_since is not None):
            return
        others = [n for n in self.world.nodes if self.world.plays_by_the_rules(n) and n.node_id in self.world.live_ids]
        # A node forgets its own trouble after six keep-alives.
        if any(n.fine_since is not None and n.fine_since < now - 7 * plan.interval for n in others) or (
            is_deaf and any(n.fine_since is not None for n in others)
        ):
            self._uninformed_since = {leader.node_id: since.get(leader.node_id, now)}
            limit = (self._stretch + 1) * plan.ttl + 4 * self._delay + SLACK
            if now - self._uninformed_since[leader.node_id] > limit:
                raise Broken("I7", f"{leader} has led for {limit:.0f} s without being informed, and another could be")

    def _vouches_for_the_living(self, node: Node) -> None:
        """I6: nobody vouches for a member that has died or stands still, and so delays the next round."""
        assignment = node.assignment
        ranks = node.stage.own_report.vouches if assignment is not None and node.served_since is not None else ()
        seats = self._seats[assignment.round_id] if assignment is not None and ranks else {}
        members = [self.world.by_id[name] for name, rank in seats.items() if rank in ranks]
        is_wrong = any(member.paused or not member.alive for member in members)
        # One interval for the last plea, and another if rank 0 has passed it on.
        if self._lasts(self._vouched_since, node, holds=is_wrong) > self.plan.interval + self._time_to_learn:
            raise Broken("I6", f"{node} vouches for a member that has died or stands still")

    def _count_as_spare(self, node: Node) -> None:
        register = self.world.register
        if (
            node.agent.state == "joining"
            and node.fine_since is not None
            and register is not None
            and register.round_id
            and not register.must_restart
            and register.closed is None
            and node.node_id not in self._seats[register.round_id]
            and not node.has_other_key
        ):
            self._spare_for[node.node_id] += TICK

    def _knows_its_place(self, node: Node) -> None:
        """I6: a node knows that its round was superseded, or that its job has failed."""
        register, assignment = self.world.register, node.assignment
        unaware = (
            assignment is not None
            and node.agent.state == "running"
            and register is not None
            and register.closed is None
            and register.round_id != assignment.round_id
            and node.session.follower.waiting == 0
        )
        closed = register.closed if register is not None else None
        must_stop = (
            assignment is not None and node.agent.state == "running" and closed is not None and closed.stops_workers
        )
        unaware = unaware or (must_stop and node.session.follower.waiting == 0)
        if self._lasts(self._unaware_since, node, holds=unaware) > self._time_to_learn:
            raise Broken(
                "I6", f"{node} runs round {assignment and assignment.round} and has not learned that it is over"
            )

    def _is_known(self, node: Node) -> None:
        """I6: a node that the store takes for dead says that it lives."""
        missing = node.agent.state in ("joining", "running", "barrier") and node.node_id not in self.world.live_ids
        if self._lasts(self._unknown_since, node, holds=missing and not node.has_other_key) > self._time_to_learn:
            raise Broken("I6", f"{node} is {node.agent.state}, and the store has no record of it")

    def _is_released(self, node: Node) -> None:
        """I7: nobody is kept in the exit barrier of a run that has ended."""
        register, assignment = self.world.register, node.assignment
        kept = (
            node.agent.state == "barrier"
            and register is not None
            and assignment is not None
            and (register.closed is not None or register.life != assignment.life)
            and node.agent.deaf_until < self.world.agenda.now
        )
        if self._lasts(self._kept_since, node, holds=kept) > self._time_to_learn:
            raise Broken("I7", f"{node} is kept in the exit barrier, though its run has ended")

    def _lasts(self, since: dict[str, float], node: Node, *, holds: bool) -> float:
        """For how long something has held for a node that reaches the store, however slowly."""
        now = self.world.agenda.now
        if not holds or node.served_since is None:
            since.pop(node.node_id, None)
            return 0.0
        return now - max(since.setdefault(node.node_id, now), node.served_since)

    def _waits_no_longer_than_told(self, node: Node) -> None:
        """I7: every wait has a deadline."""
        now, session = node.clock.monotonic(), node.session
        if node.paused:
            return
        joining = node.stage.join
        if joining is not None:
            grace = self.plan.bootstrap_timeout + self.plan.close_timeout
            self._not_past(node, "waits for a round", max(joining.due(now), node.resumed_at) + grace)
        if session.leaving is not None:
            self._not_past(node, "tries to leave", session.leave_by + SLACK)
        if session.requests.pending:
            self._not_past(node, "tries to close", min(session.requests.pending.values()) + 4 * SLACK)

    def _not_past(self, node: Node, what: str, deadline: float) -> None:
        late = node.clock.monotonic() - max(deadline, node.resumed_at + SLACK)
        if late > SLACK + 2 * self._delay:
            raise Broken("I7", f"{node} still {what}, {late:.1f} s after its deadline")

    def _progress(self) -> None:
        """I7: when all faults are over; and with more time while the store is slow."""
        if self._stretch == 1:
            self._progress_within(self.bound, max(self.quiet_since, self.world.last_fault))
        if self._delay and (self._is_nobody_informed() or self.plan.leave_timeout < CALLS_TO_LEAVE * self._delay):
            self._only_slow_since = max(self._only_slow_since, self.world.agenda.now)
        elif self._delay:
            stretched = (self._stretch - 1) * (self.plan.ttl + self.plan.interval)
            self._progress_within(self.bound + stretched + CALLS_IN_A_ROW * self._delay, self._only_slow_since)

    def _is_nobody_informed(self) -> bool:
        """A member has vanished, the leader may be too slow to notice, and no node is fast."""
        register, world = self.world.register, self.world
        members = self._seats.get(register.round_id, ()) if register is not None else ()
        if all(name in world.live_ids for name in members):
            return False
        delays = [world.network.delay(node) for node in world.nodes if world.plays_by_the_rules(node)]
        return bool(delays) and min(delays) > LAG * self.plan.interval - 0.01 and max(delays) > INFORMED_UP_TO

    def _progress_within(self, bound: float, quiet: float) -> None:
        now, plan = self.world.agenda.now, self.plan
        if now <= quiet + bound:
            return
        nodes = [n for n in self.world.nodes if n.served_since is not None and self.world.plays_by_the_rules(n)]
        nodes = [n for n in nodes if not (self.world.second_job.is_of_other_job(n) or n.has_other_key)]
        joining = [n for n in nodes if n.agent.state == "joining"]
        there = [n for n in nodes if n.agent.state in ("joining", "running", "stopping")]
        active = [n for n in there if n.agent.deaf_until <= now - bound]
        register = self.world.register
        ended = register is not None and register.closed is not None
        if (register is None or ended) and 2 * len(nodes) <= len(self.world.nodes):
            return  # most of those who are there want other rules
        if register is not None and ended:
            self._after_the_end(register, nodes, quiet, bound)
            return
        if len(active) >= plan.min_nodes:
            for node in joining:
                wait = now - max(node.agent.since, quiet)
                if self._may_be_spare(node, wait - bound):
                    continue
                if wait > bound:
                    raise Broken(
                        "I7", f"{node} has been at the barrier for {wait:.1f} s; {len(active)} nodes are there"
                    )
        for node in nodes:
            self._was_told(node, quiet, bound)

    def _after_the_end(self, register: Register, nodes: list[Node], quiet: float, bound: float) -> None:
        """I7: nodes of the run are told that it has ended. Newcomers begin it anew when those have left."""
        if self.world.agenda.now < self._closed_at + AT_ONCE + 4 * self._delay:
            return  # the news is on its way
        joining = [n for n in nodes if n.agent.state == "joining"]
        newcomers = [n for n in joining if n.stage.after == register.life]
        enough = len(newcomers) >= self.plan.min_nodes and len(newcomers) == len(nodes)
        for node in joining:
            wait = self.world.agenda.now - max(node.agent.since, quiet)
            if wait > bound and (enough or node not in newcomers):
                raise Broken("I7", f"{node} has been at the barrier of a run that has ended for {wait:.1f} s")

    def _may_be_spare(self, node: Node, overdue: float) -> bool:
        """A node may be passed over for as long as the round is whole and full, or near its end, or it is new."""
        joining, register = node.stage.join, self.world.register
        if joining is None or joining.spare_since is None or register is None:
            return False
        members = [self.world.by_id[n] for n in self._seats.get(register.round_id, ())]
        inside = [m for m in members if m.alive and m.agent.is_in_round]
        is_ending = register.done or any(m.agent.state in ("barrier", "closing") for m in inside)
        if is_ending or len(inside) >= self.plan.max_nodes:
            return True
        return len(inside) == len(members) and overdue <= self.plan.scale_up_delay

    def _was_told(self, node: Node, quiet: float, bound: float) -> None:
        """I7: the survivors of a lost member are told."""
        assignment, now = node.assignment, self.world.agenda.now
        if assignment is None or node.agent.state != "running" or node.session.follower.waiting or self.world.is_closed:
            return
        if self.plan.restart_on_node_loss != "always":
            return
        since = max(quiet, node.agent.since)
        for member in self._seats[assignment.round_id]:
            ended = self._ended_at.get(member)
            has_finished = self.world.by_id[member].agent.finished == assignment.round_id
            if ended is not None and not has_finished and now - max(ended, since) > bound:
                raise Broken("I7", f"{node} was not told in {now - max(ended, since):.1f} s that {member} is gone")

    def succeeded(self, node: Node) -> None:
        """A launcher is about to exit with 0: its own round, or the one that closed the run, has finished."""
        known = node.session.replica.known
        if known is not None and known.closed is None and node.session.follower.news.closed is not None:
            known = self.closed.get(known.life, known)  # it has read the end in the history
        self._is_done(f"{node} ends", known.round_id if known is not None and known.closed else node.agent.finished)

    def everybody_ended(self) -> None:
        """I5: a round of which all members have finished closes the run, if the store could be told."""
        last = self.latest
        if last is None or self.world.data_lost_at is not None or last.register.life in self.closed:
            return
        members = [self.world.by_id[n].agent for n in self._seats[last.register.round_id]]
        if all(m.outcome == "success" and m.could_close for m in members):
            raise Broken("I5", f"all {len(members)} members of round {last.register.round} finished, and nobody closed")

    def never_ended(self) -> None:
        """The world is as it was long ago."""
        states = ", ".join(f"{n} {n.agent.state} since {n.agent.since:.1f}" for n in self.world.nodes)
        raise Broken("I7", f"the run does not end: {states}")


def _ends_round(register: Register | None, assignment: Assignment) -> bool:
    """Whether the register says that the workers of this seat must stop."""
    if register is None or register.life != assignment.life or register.round < assignment.round:
        return False
    if register.round > assignment.round:
        return True
    is_over = register.closed.stops_workers if register.closed is not None else register.must_restart
    return is_over and register.round_id == assignment.round_id


def _commands(node: Node) -> int:
    """Commands so far, but for the keep-alive."""
    return sum(count for name, count in node.calls.items() if name != "keep_alive")
