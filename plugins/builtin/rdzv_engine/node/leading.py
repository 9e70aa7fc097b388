"""The part of a session that leads: read the roster, decide, publish, write.

What only a leader remembers (the roster, the members of the present round, timers) is forgotten when the lease goes.
The rules are those of :func:`rdzv_engine.machine.decide.decide`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from random import Random

from msgspec import Struct

from rdzv_core.backend import Audience, CoordinationBackend, Roster
from rdzv_core.errors import RendezvousStateError, visible
from rdzv_core.events import DecisionDropped, PlacementFailed, RecordIgnored
from rdzv_engine.machine.decide import Decision, Timers, WriteStamp, decide
from rdzv_engine.machine.placement import place
from rdzv_engine.machine.record import Record
from rdzv_engine.machine.register import Page, Register, page_count
from rdzv_engine.machine.round_ids import facts_of
from rdzv_engine.machine.rules import Rules
from rdzv_engine.machine.view import View
from rdzv_engine.node.clock import Clock
from rdzv_engine.node.leader_events import LeaderEvents
from rdzv_engine.node.node_lists import publish, read_hosts, read_page_at, readable_record
from rdzv_engine.node.orders import Place, Steps, WatchRoster, ask
from rdzv_engine.node.replica import Replica
from rdzv_engine.node.reporter import Reporter
from rdzv_engine.node.settings import SessionSettings

FRESH_ENOUGH = 1.0
"""Seconds; a roster older than this, plus the store's delay, is read again before anything is written from it."""

MOST_ROUNDS_AHEAD = 1_000_000
"""A node that says it was in a round so far ahead of the register is ignored: the next round gets a higher number than
any that nodes name, and numbers must not run out. After a loss of data, a node may truly be some rounds ahead."""

STALE = 2.0
"""Seconds; if the roster is older than this at the write, plus the store's delay, the leader decides again (rule 3)."""


class _Draft(Struct, frozen=True, kw_only=True):
    """A round whose pages are published, and that the register does not name yet."""

    decided: tuple[str, ...]
    """The members as the decision has ordered them."""
    member_ids: tuple[str, ...]
    """The same in order of rank."""
    members: Page
    audience: Audience

    def fits(self, decision: Decision) -> bool:
        """Whether the pages are right for this decision too."""
        return (
            decision.register is not None
            and decision.member_ids == self.decided
            and facts_of(decision.register.round_id) == facts_of(self.members.round_id)
        )


class Tenure:
    """A leader's memory and work, from when it takes the lease until it loses it."""

    def __init__(
        self, settings: SessionSettings, *, clock: Clock, chance: Random, reporter: Reporter, held: Page | None
    ) -> None:
        self._settings = settings
        self._node_id = reporter.node_id
        self._clock = clock
        self._chance = chance
        self._reporter = reporter
        self._roster: Roster | None = None
        self._roster_at = 0.0
        self._asked_at = 0.0
        """When this leader last read the roster itself."""
        self._read_seconds = (0.0, 0.0)
        """How long its last two reads of the roster took. The call that took the lease counts as the first."""
        self._late: Decision | None = None
        """The last decision, if it was not written because its roster had become old."""
        self._draft: _Draft | None = None
        self._round = 0
        """The register's round when this leader last decided."""
        self._decoded: dict[str, tuple[bytes, Record | None]] = {}
        self._records: tuple[Record, ...] | None = ()
        """Those of the roster; None until they are needed."""
        self.hosts: dict[str, str] = {}
        """The address of every node seen, by id."""
        self._done_in: dict[str, str] = {}
        """The round in which each node has said that it is done. It may leave before the register lists it."""
        self.held = held
        """The members of the round that the register names, if they could be read; else of one before."""
        self._members_of = ""
        """The round whose members this leader has last tried to read."""
        self._members_retry_at = 0.0
        self._pages: list[Page] = []
        """The first pages of that round, while the others are still to be read."""
        self._returning: tuple[int, float] | None = None
        """From when this leader was not informed until the roster stops growing: its size, and when that last grew."""
        self.decision = Decision(timers=Timers(), why="")
        """The last one."""
        self.wake_at: float | None = None
        """When to decide again even if nothing has changed."""
        self.may_be_next_job = False
        self.seen_job: Rules | None = None
        self.is_interrupted = False
        """For these three, see :class:`View`."""
        self._events = LeaderEvents(settings, reporter)

    @property
    def roster_age(self) -> float:
        """Seconds since the roster was last known to be current."""
        return self._clock.monotonic() - self._roster_at if self._roster is not None else 0.0

    @property
    def delay(self) -> float:
        """Seconds that the store needs for a roster. One slow read does not count: this process may have paused."""
        return min(*self._read_seconds, self._settings.rules.interval)

    @property
    def sees_itself(self) -> bool:
        """The roster shows this leader."""
        return self._roster is None or any(entry.node_id == self._node_id for entry in self._roster.records)

    @property
    def records(self) -> tuple[Record, ...]:
        """The live nodes, in order of arrival, each by the newest record seen: a store may fall back to older ones."""
        if self._records is None:
            self._records = self._decode_roster()
        return self._records

    def _decode_roster(self) -> tuple[Record, ...]:
        entries = self._roster.records if self._roster is not None else ()
        decoded: dict[str, tuple[bytes, Record | None]] = {}
        for entry in entries:
            known = self._decoded.get(entry.node_id)
            if known is None or known[0] != entry.record:
                record, newest = self._read_record(entry.node_id, entry.record), known[1] if known is not None else None
                if record is not None and newest is not None and record.seq < newest.seq:
                    record = newest
                known = entry.record, record
                if record is not None:
                    self.hosts[entry.node_id] = record.addr
                    if record.done and record.claim is not None:
                        self._done_in[entry.node_id] = record.claim.round_id
            decoded[entry.node_id] = known
        self._decoded = decoded
        return tuple([record for _, record in decoded.values() if record is not None])

    def saw_roster(self, roster: Roster, at: float) -> None:
        """Take in a complete roster, unless a newer one is known."""
        if self._roster is not None and at < self._roster_at:
            return
        self._roster, self._roster_at, self._records = roster, at, None

    def kept_alive_in(self, seconds: float) -> None:
        """The call that took or renewed the lease has taken so long."""
        if self._roster is None:
            self._read_seconds = 0.0, seconds

    def finished(self, round_id: str) -> None:
        """This node is done in that round, whether or not its record has reached the store."""
        self._done_in[self._node_id] = round_id

    def refresh(self) -> Steps[bool]:
        """Read what has changed in the roster; returns True if anything has."""
        seen = self._roster.version if self._roster is not None else None
        asked_at = self._clock.monotonic()
        changed = yield from ask(CoordinationBackend.roster, seen, 0.0)
        self._asked_at = asked_at
        self._read_seconds = self._read_seconds[1], self._clock.monotonic() - asked_at
        if changed is None:
            self._roster_at = asked_at
            return False
        self.saw_roster(changed.onto(self._roster), asked_at)
        if seen is None:
            yield WatchRoster(on=True, roster=self._roster)
        return True

    def lead(self, replica: Replica, *, is_informed: bool, leaving: bool = False) -> Steps[tuple[str, ...]]:
        """Decide once, and write what was decided.

        Args:
            replica: The register.
            is_informed: Whether this node may take silence for death.
            leaving: Decide as if this node had already withdrawn.

        Returns:
            The members of a new round in order of rank; empty if none was written.
        """
        began = self._clock.monotonic()
        if self._roster is None:
            yield from self.refresh()
        register = replica.stored
        self._round = register.round if register is not None else 0
        if not (yield from self._read_members(register, until=began + STALE)):
            return self._go_on_soon()
        for _ in range(8):  # the roster may change under us; then the next wake-up decides
            now = self._clock.monotonic()
            view = self._view(register, not self._awaits_returns(now, is_informed=is_informed), leaving)
            self._events.saw(view, now)
            decision = self._decide(view, now)
            if decision.register is None:
                self._review_late(decision)
                return ()
            # A push may have waited while this process was stopped. Read before a silent member is left out.
            is_risky = bool(decision.member_ids) and not view.withdrawn.issuperset(view.gone)
            age = now - self._asked_at if is_risky else self.roster_age
            if age > FRESH_ENOUGH + self.delay:
                if self._asked_at >= began and now > began + STALE:
                    return self._go_on_soon()
                if (yield from self.refresh()):
                    continue
            self._review_late(decision)
            return (yield from self._write(decision, view, replica))
        return ()

    def _go_on_soon(self) -> tuple[()]:
        """Go on in a new turn of the session. On a slow store, a keep-alive may be due first."""
        self.wake_at = self._clock.monotonic()
        return ()

    # --- seeing ------------------------------------------------------------------------------------------

    def _read_record(self, node_id: str, data: bytes) -> Record | None:
        try:
            record = readable_record(node_id, data)
        except RendezvousStateError as error:
            reason = error.message
        else:
            if record.highest_round <= self._round + MOST_ROUNDS_AHEAD:
                return record
            reason = f"It says that it was in round {record.highest_round}; the run is in round {self._round}."
        self._reporter.tell(RecordIgnored, ignored=visible(node_id), reason=reason)
        return None

    def _read_members(self, register: Register | None, until: float) -> Steps[bool]:
        """Returns False if pages are left to read at the time ``until``. The next call goes on with them."""
        if register is None or not register.round_id or register.closed is not None or self._members(register):
            return True
        if self._members_of != register.round_id:
            self._members_of, self._members_retry_at, self._pages = register.round_id, 0.0, []
        if self._clock.monotonic() < self._members_retry_at:
            return True
        count = page_count(register.world)
        while len(self._pages) < count and (page := (yield from read_page_at(register, len(self._pages)))):
            self._pages.append(page)
            if len(self._pages) < count and self._clock.monotonic() > until:
                return False
        ranks, self._pages = {name: rank for page in self._pages for name, rank in page.ranks.items()}, []
        self._members_retry_at = self._clock.monotonic() + self._settings.rules.interval
        if len(ranks) == register.world:
            self.held = Page(round_id=register.round_id, ranks=ranks)
            if ranks.keys() - {record.node_id for record in self.records} - self.hosts.keys():
                self.hosts = (yield from read_hosts()) | self.hosts  # such as that of the last leader
        return True

    def _members(self, register: Register | None) -> Mapping[str, int] | None:
        if register is None or self.held is None or self.held.round_id != register.round_id:
            return None
        return self.held.ranks

    def _awaits_returns(self, now: float, *, is_informed: bool) -> bool:
        """Whether silence proves nothing yet. After an outage, a busy store may let the nodes in one by one."""
        if is_informed and self._returning is None:
            return False
        size = len(self.records)
        largest, grew_at = self._returning or (size, -math.inf)
        grew_at = now if size > largest else grew_at
        is_over = is_informed and now - grew_at > 2 * self._settings.rules.interval
        self._returning = None if is_over else (max(size, largest) if is_informed else size, grew_at)
        return not is_over

    def _view(self, register: Register | None, is_informed: bool, leaving: bool) -> View:
        records = self.records
        withdrawn = self._roster.withdrawn if self._roster is not None else frozenset()
        if leaving:
            records = tuple(r for r in records if r.node_id != self._node_id)
            withdrawn |= {self._node_id}
        elif not self.sees_itself:
            is_informed = False  # the store has lost our record, and may have lost those of others
        round_id = register.round_id if register is not None else ""
        return View(
            register=register,
            records=records,
            withdrawn=withdrawn,
            members=self._members(register),
            hosts=self.hosts,
            seen_done=frozenset(node_id for node_id, done_in in self._done_in.items() if done_in == round_id),
            is_informed=is_informed,
            may_be_next_job=self.may_be_next_job,
            seen_job=self.seen_job,
            is_interrupted=self.is_interrupted,
        )

    # --- deciding and writing ----------------------------------------------------------------------------

    def _decide(self, view: View, now: float) -> Decision:
        life, round_id, write_id = (word(self._chance) for _ in range(3))
        fresh = WriteStamp(life=life, round_id=round_id, write_id=write_id, by=self._node_id, at=self._clock.wall())
        decision = decide(view, self._settings.rules, self._settings.policy, self.decision.timers, now, fresh)
        self.decision, self.wake_at = decision, decision.wake_at
        register = view.register
        if register is not None and register.round_id and register.closed is None and view.members is None:
            self.wake_at = min(self.wake_at or self._members_retry_at, self._members_retry_at)
        return decision

    def _review_late(self, decision: Decision) -> None:
        """Keep the pages of a late decision if the new one has the same members. Report it if the new one differs."""
        late, self._late = self._late, None
        if self._draft is not None and not self._draft.fits(decision):
            self._draft = None
        if late is not None and (decision.register is None or decision.member_ids != late.member_ids):
            self._reporter.note(f"as leader dropped a late decision: {late.why}")
            self._reporter.tell(DecisionDropped, dropped=late.why, reason=decision.why)

    def _write(self, decision: Decision, view: View, replica: Replica) -> Steps[tuple[str, ...]]:
        register = decision.register
        assert register is not None
        if decision.member_ids and self._draft is None:
            self._draft = yield from self._publish(register.round_id, decision.member_ids, view)
        if self.roster_age > STALE + self.delay:
            self._reporter.note(f"as leader checks a decision again: its roster is {self.roster_age:.1f} s old")
            self._late = decision
            return self._go_on_soon()
        draft, self._draft = self._draft, None  # a round id is written at most once
        if draft is not None:
            register = replace(register, round_id=draft.members.round_id)
        if not (yield from replica.write(register, draft.audience if draft is not None else None)):
            return ()
        self._reporter.note(f"as leader wrote revision {register.revision}: {decision.why}")
        member_ids: tuple[str, ...] = ()
        if draft is not None:
            self.held, member_ids = draft.members, draft.member_ids
        self._events.wrote(register, view, member_ids, self._clock.monotonic())
        if member_ids and member_ids == decision.member_ids and self._settings.policy.placement == "hint":
            self._events.hints(register.round, view, member_ids)
        return member_ids

    def _publish(self, round_id: str, decided: tuple[str, ...], view: View) -> Steps[_Draft]:
        member_ids = yield from self._placed(decided, view)
        members = Page(round_id=round_id, ranks={node_id: rank for rank, node_id in enumerate(member_ids)})
        pages = yield from publish(members, self._settings.keep)
        audience = Audience(first=member_ids[0], group=round_id, readers=[[*page.ranks] for page in pages])
        return _Draft(decided=decided, member_ids=member_ids, members=members, audience=audience)

    def _placed(self, member_ids: tuple[str, ...], view: View) -> Steps[tuple[str, ...]]:
        records = {record.node_id: record for record in view.records}
        ordered = tuple(map(records.__getitem__, member_ids))
        placed = yield from Place(members=ordered, previous=dict(view.members or {})).ask()
        if placed.failure is not None:
            self._reporter.tell(PlacementFailed, reason=placed.failure)
            return place("sorted", ordered, {})
        return placed.order or member_ids


def word(chance: Random) -> str:
    """A random word of 48 bits; names a life, a round or a write among the few of one run."""
    return f"{chance.getrandbits(48):012x}"
