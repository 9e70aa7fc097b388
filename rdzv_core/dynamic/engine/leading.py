"""The part of a session that leads: read the roster, decide, publish, write.

What only a leader remembers (the roster, the members of the present round, timers) is forgotten when the lease goes.
The rules are those of :func:`rdzv_core.dynamic.machine.decide.decide`.
"""

from __future__ import annotations

from collections.abc import Mapping
from random import Random

from rdzv_core.backend import Audience, CoordinationBackend, Roster
from rdzv_core.dynamic.engine.bulletin import Bulletin
from rdzv_core.dynamic.engine.clock import Clock
from rdzv_core.dynamic.engine.lists import publish, read_hosts, read_members, readable_record
from rdzv_core.dynamic.engine.orders import Place, Steps, WatchRoster, ask
from rdzv_core.dynamic.engine.replica import Replica
from rdzv_core.dynamic.engine.reporter import Reporter
from rdzv_core.dynamic.engine.settings import SessionSettings
from rdzv_core.dynamic.machine.decide import Decision, Fresh, Timers, decide
from rdzv_core.dynamic.machine.placement import place
from rdzv_core.dynamic.machine.record import Record
from rdzv_core.dynamic.machine.register import Page, Register
from rdzv_core.dynamic.machine.standing import View
from rdzv_core.errors import RendezvousStateError, visible
from rdzv_core.events import PlacementFailed, RecordIgnored

FRESH_ENOUGH = 1.0
"""Seconds; a roster older than this is read again before anything is written from it."""

MOST_ROUNDS_AHEAD = 1_000_000
"""A node that says it was in a round so far ahead of the register is ignored: the next round gets a higher number than
any that nodes name, and numbers must not run out. After a loss of data, a node may truly be some rounds ahead."""

STALE = 2.0
"""Seconds; a decision whose roster is older than this when it is to be written is dropped (rule 3)."""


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
        self._round = 0
        """The register's round when this leader last decided."""
        self._decoded: dict[str, tuple[bytes, Record | None]] = {}
        self._records: tuple[Record, ...] | None = ()
        """Those of the roster; None until they are needed."""
        self._hosts: dict[str, str] = {}
        """The address of every node seen, by id."""
        self._done_in: dict[str, str] = {}
        """The round in which each node has said that it is done. It may leave before the register lists it."""
        self.held = held
        """The members of the round that the register names, if they could be read; else of one before."""
        self._members_of = ""
        """The round whose members this leader has last tried to read."""
        self._members_retry_at = 0.0
        self.decision = Decision(timers=Timers(), why="")
        """The last one."""
        self.wake_at: float | None = None
        """When to decide again even if nothing has changed."""
        self._bulletin = Bulletin(settings, reporter)

    @property
    def roster_age(self) -> float:
        """Seconds since the roster was last known to be current."""
        return self._clock.monotonic() - self._roster_at if self._roster is not None else 0.0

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
                    self._hosts[entry.node_id] = record.addr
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

    def refresh(self) -> Steps[bool]:
        """Read what has changed in the roster; returns True if anything has."""
        seen = self._roster.version if self._roster is not None else None
        asked_at = self._clock.monotonic()
        changed = yield from ask(CoordinationBackend.roster, seen, 0.0)
        self._asked_at = asked_at
        if changed is None:
            self._roster_at = asked_at
            return False
        self.saw_roster(changed.onto(self._roster), asked_at)
        if seen is None:
            yield WatchRoster(on=True, roster=self._roster)
        return True

    def lead(self, replica: Replica, *, fit: bool, leaving: bool = False) -> Steps[tuple[str, ...]]:
        """Decide once, and write what was decided.

        Args:
            replica: The register.
            fit: Whether this node may take silence for death.
            leaving: Decide as if this node had already withdrawn.

        Returns:
            The members of a new round in order of rank; empty if none was written.
        """
        if self._roster is None:
            yield from self.refresh()
        register = replica.stored
        self._round = register.round if register is not None else 0
        yield from self._read_members(register)
        for _ in range(8):  # the roster may change under us; then the next wake-up decides
            now = self._clock.monotonic()
            view = self._view(register, fit, leaving)
            self._bulletin.saw(view)
            decision = self._decide(view, now)
            if decision.register is None:
                return ()
            # A push may have waited while this process was stopped. Read before a silent member is left out.
            is_risky = bool(decision.seats) and not view.withdrawn.issuperset(view.gone)
            age = now - self._asked_at if is_risky else self.roster_age
            if age > FRESH_ENOUGH and (yield from self.refresh()):
                continue
            return (yield from self._write(decision, view, replica))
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

    def _read_members(self, register: Register | None) -> Steps[None]:
        if register is None or not register.round_id or register.closed is not None or self._members(register):
            return
        now = self._clock.monotonic()
        if self._members_of == register.round_id and now < self._members_retry_at:
            return
        self._members_of = register.round_id
        self._members_retry_at = now + self._settings.rules.interval
        ranks = yield from read_members(register)
        if ranks is not None:
            self.held = Page(round_id=register.round_id, ranks=ranks)
            if ranks.keys() - {record.node_id for record in self.records} - self._hosts.keys():
                self._hosts = (yield from read_hosts()) | self._hosts  # such as that of the last leader

    def _members(self, register: Register | None) -> Mapping[str, int] | None:
        if register is None or self.held is None or self.held.round_id != register.round_id:
            return None
        return self.held.ranks

    def _view(self, register: Register | None, fit: bool, leaving: bool) -> View:
        records = self.records
        withdrawn = self._roster.withdrawn if self._roster is not None else frozenset()
        if leaving:
            records = tuple(r for r in records if r.node_id != self._node_id)
            withdrawn |= {self._node_id}
        elif not self.sees_itself:
            fit = False  # the store has lost our record, and may have lost those of others
        round_id = register.round_id if register is not None else ""
        return View(
            register=register,
            records=records,
            withdrawn=withdrawn,
            members=self._members(register),
            hosts=self._hosts,
            seen_done=frozenset(node_id for node_id, done_in in self._done_in.items() if done_in == round_id),
            fit=fit,
        )

    # --- deciding and writing ----------------------------------------------------------------------------

    def _decide(self, view: View, now: float) -> Decision:
        life, round_id, write_id = (word(self._chance) for _ in range(3))
        fresh = Fresh(life=life, round_id=round_id, write_id=write_id, by=self._node_id, at=self._clock.wall())
        decision = decide(view, self._settings.rules, self._settings.policy, self.decision.timers, now, fresh)
        self.decision, self.wake_at = decision, decision.wake_at
        register = view.register
        if register is not None and register.round_id and register.closed is None and view.members is None:
            self.wake_at = min(self.wake_at or self._members_retry_at, self._members_retry_at)
        return decision

    def _write(self, decision: Decision, view: View, replica: Replica) -> Steps[tuple[str, ...]]:
        register = decision.register
        assert register is not None
        seats, members, audience = decision.seats, self.held, None
        if seats:
            seats = yield from self._placed(seats, view)
            members = Page(round_id=register.round_id, ranks={node_id: rank for rank, node_id in enumerate(seats)})
            pages = yield from publish(members, self._settings.keep)
            audience = Audience(first=seats[0], group=members.round_id, readers=[[*page.ranks] for page in pages])
        if self.roster_age > STALE:
            self.wake_at = self._clock.monotonic()
            return ()
        if not (yield from replica.write(register, audience)):
            return ()
        self._reporter.note(f"as leader wrote revision {register.revision}: {decision.why}")
        self.held = members
        self._bulletin.wrote(register, view, seats)
        if seats and seats == decision.seats and self._settings.policy.placement == "hint":
            self._bulletin.hints(register.round, view, seats)
        return seats

    def _placed(self, seats: tuple[str, ...], view: View) -> Steps[tuple[str, ...]]:
        records = {record.node_id: record for record in view.records}
        ordered = tuple(map(records.__getitem__, seats))
        placed = yield from Place(members=ordered, previous=dict(view.members or {})).ask()
        if placed.failure is not None:
            self._reporter.tell(PlacementFailed, reason=placed.failure)
            return place("sorted", ordered, {})
        return placed.order or seats


def word(chance: Random) -> str:
    """A random word of 48 bits; names a life, a round or a write among the few of one run."""
    return f"{chance.getrandbits(48):012x}"
