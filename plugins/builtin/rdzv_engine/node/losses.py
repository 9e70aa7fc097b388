"""Withdraws the records of nodes that have died, so that nobody waits for their TTL (rule 8).

A closed connection or a free lock file proves a death. A silent connection is only a suspicion: this node then asks
the other through the register. In any doubt it does nothing, and the TTL decides.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from random import Random

from msgspec import Struct, structs

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousError
from rdzv_core.events import HostSilent, LauncherDied
from rdzv_engine.machine.abilities import Ability
from rdzv_engine.machine.record import Record, all_have_ability
from rdzv_engine.machine.register import MOST_NAMES, rewritten
from rdzv_engine.node.clock import Clock
from rdzv_engine.node.contact import Contact
from rdzv_engine.node.leading import word
from rdzv_engine.node.node_lists import read_roster, readable_records
from rdzv_engine.node.orders import FindDead, FromPeers, PeerDied, PeerHeard, PeerSilent, Steps, ask
from rdzv_engine.node.replica import Replica
from rdzv_engine.node.reporter import Reporter
from rdzv_engine.node.settings import SessionSettings

DEAD_RETRY = 0.5
"""Seconds between two attempts to withdraw the nodes that have died."""

ANSWER_PATIENCE = 1.4
"""Seconds that a silent member has to answer, or to connect again."""

ANSWER_CALLS = 4
"""It has at least the time of so many calls: it may have to end a keep-alive, read the register, and write."""

OWN_CALLS = 2
"""It takes so many calls to ask, and as many to check the answer."""

LEADER_CALLS = 6
"""A leader, even a new one, writes a loss within the time of so many calls."""

CALLS_IN_A_TTL = 20
"""On a store that allows fewer, nobody is asked: the TTL is faster."""

PROMPT = 0.5
"""Seconds within which this node must ask, and again check the answer, besides the time for its calls. If it is
slower, the trouble may be its own."""

LOOKS = (0.0, 0.4, 0.8, 1.2, 1.6, 2.0)
"""Seconds after a silence at which this node reads the register: it may be asked itself, and may get no pushes."""


class _Question(Struct, frozen=True, kw_only=True):
    seq: int
    """Of the member's record when it was asked."""
    due: float
    """When to check the answer."""
    earliest: float
    """When the member may be withdrawn."""
    unanswered: Record | None = None
    """Its record, if the check has found no answer."""


class Losses:
    """What this node knows or suspects of the deaths of others."""

    def __init__(
        self,
        settings: SessionSettings,
        *,
        replica: Replica,
        contact: Contact,
        clock: Clock,
        chance: Random,
        reporter: Reporter,
    ) -> None:
        self._ttl = settings.rules.ttl
        self._poll_delay = settings.poll_delay
        self._replica = replica
        self._contact = contact
        self._clock = clock
        self._chance = chance
        self._reporter = reporter
        self._has_looked_on_this_host = False
        self._dead: set[str] = set()
        """Still to be withdrawn."""
        self._withdrawing = ""
        self._retry_at = 0.0
        self._silent: dict[str, float] = {}
        """Still to be asked, and since when."""
        self._postponed: set[str] = set()
        """The register had no room for them. They are asked next if others were dead: a whole rack may be dark."""
        self._questions: dict[str, _Question] = {}
        self._listed: set[str] = set()
        """The ids that this node has written into the register, and must remove from it."""
        self._unlist_at = 0.0
        self._looks: list[float] = []

    def take(self, message: FromPeers) -> None:
        """Note what the connections between launchers show."""
        now = self._clock.monotonic()
        match message:
            case PeerDied(node_id):
                self._dead.add(node_id)
            case PeerSilent(node_id, reports):
                self._looks = self._looks or [now + delay for delay in self._look_delays()]
                if reports and node_id not in self._questions:
                    self._silent[node_id] = now
            case PeerHeard(node_id):
                self._silent.pop(node_id, None)
                self._postponed.discard(node_id)
                self._questions.pop(node_id, None)

    def _look_delays(self) -> list[float]:
        """On a slow store, the question comes after the usual looks."""
        last = (OWN_CALLS + 2) * self._contact.delay + 1.0  # the other end may have missed this one a second later
        return [*LOOKS, last] if LOOKS[-1] < last < self._ttl else [*LOOKS]

    def look_on_this_host(self) -> Steps[None]:
        """Before this node first announces itself: withdraw the earlier launchers of this host."""
        if not self._has_looked_on_this_host:
            self._dead |= yield from FindDead().ask()
            self._has_looked_on_this_host = True
            yield from self._withdraw_dead()

    @property
    def has_work(self) -> bool:
        """:meth:`act` has something to do, now or later."""
        return bool(self._dead or self._looks or self._silent or self._questions or self._listed)

    def wake_at(self) -> list[float]:
        """When :meth:`act` has something to do."""
        retry = [self._retry_at] if self._dead else []
        answers = [question.due for question in self._questions.values()]
        unlist = [self._unlist_at] if self._listed - self._questions.keys() else []
        return [*retry, *unlist, *self._looks[:1], *self._silent.values(), *answers]

    def act(self) -> Steps[list[Record]]:
        """Do what is due. Returns the silent members that it has withdrawn."""
        dead: list[Record] = []
        yield from self._withdraw_dead()
        now = self._clock.monotonic()
        if self._looks and now >= self._looks[0]:
            self._looks = [at for at in self._looks if at > now]
            self._replica.read_soon()
        if self._silent:
            yield from self._ask_silent()
        if due := [node_id for node_id, question in self._questions.items() if now >= question.due]:
            dead = yield from self._settle({node_id: self._questions.pop(node_id) for node_id in due})
        if (settled := self._listed - self._questions.keys()) and self._clock.monotonic() >= self._unlist_at:
            yield from self._write_asked(remove=settled)
            self._listed -= settled
        if not self._questions:
            self._postponed.clear()
        return dead

    def _withdraw_dead(self) -> Steps[None]:
        now = self._clock.monotonic()
        if not self._dead or now < self._retry_at:
            return
        self._retry_at = now + DEAD_RETRY
        with suppress(RendezvousError):  # an error only delays it
            for record in readable_records((yield from read_roster())):
                if record.node_id in self._dead:
                    yield from self._withdraw(record, LauncherDied)
            self._dead.clear()

    def _ask_silent(self) -> Steps[None]:
        silent, self._silent = self._silent, {}
        since = min(silent.values())
        if not self._is_reliable(since) or CALLS_IN_A_TTL * self._contact.delay > self._ttl:
            return
        records = [*readable_records((yield from read_roster()))]
        seqs = {record.node_id: record.seq for record in records if record.node_id in silent}
        room = MOST_NAMES - len(self._replica.stored.asked if self._replica.stored is not None else ())
        for node_id in [*seqs][room:]:
            self._postponed.add(node_id)
            del seqs[node_id]
        if not seqs or not all_have_ability(records, Ability.ACCEPTS_NEW_FIELDS):
            return
        self._listed |= seqs.keys()
        if (yield from self._write_asked(add=seqs)) and self._is_reliable(since):
            delay = self._contact.delay
            patience = max(ANSWER_PATIENCE - 2 * OWN_CALLS * delay, ANSWER_CALLS * delay) + self._poll_delay
            due, earliest = self._clock.monotonic() + patience, max(silent.values()) + ANSWER_PATIENCE
            self._questions |= {name: _Question(seq=seq, due=due, earliest=earliest) for name, seq in seqs.items()}
            self._reporter.note(f"checks whether these silent nodes are alive: {', '.join(seqs)}")

    def _settle(self, questions: dict[str, _Question]) -> Steps[list[Record]]:
        """Check the answers. Withdraw in a later turn, so that a connection that is made meanwhile counts."""
        dead = [one.unanswered for one in questions.values() if one.unanswered and self._is_reliable(one.due)]
        for record in dead:
            yield from self._withdraw(record, HostSilent)
        if dead and not self._postponed:  # the leader's write of the loss goes first
            self._unlist_at = self._clock.monotonic() + LEADER_CALLS * self._contact.delay
        elif dead:
            self._silent |= dict.fromkeys(self._postponed, self._clock.monotonic())
            self._postponed.clear()
        if unchecked := {name: question for name, question in questions.items() if question.unanswered is None}:
            yield from self._check_answers(unchecked)
        return dead

    def _check_answers(self, questions: dict[str, _Question]) -> Steps[None]:
        roster = yield from read_roster()
        yield from self._replica.read()
        asked = self._replica.stored.asked if self._replica.stored is not None else ()
        for record in readable_records(roster):
            question = questions.get(record.node_id) if record.node_id in asked else None
            if question is not None and record.seq == question.seq and self._is_reliable(question.due):
                due = max(self._clock.monotonic(), question.earliest)
                self._questions[record.node_id] = structs.replace(question, due=due, unanswered=record)

    def _is_reliable(self, due: float) -> bool:
        """This node is on time, and the store has neither failed it nor lost data of late."""
        now = self._clock.monotonic()
        is_on_time = now - due <= PROMPT + (OWN_CALLS + 2) * self._contact.delay  # also a keep-alive, and a lost race
        return is_on_time and now - max(self._contact.failed_at, self._replica.lost_at) > self._ttl

    def _write_asked(self, *, add: Collection[str] = (), remove: Collection[str] = ()) -> Steps[bool]:
        """Change the list in the register. Each question is a write of its own, since a member answers each write."""
        while (register := self._replica.stored) is not None and register.closed is None:
            asked = tuple(sorted({*register.asked, *add} - {*remove}))
            if len(asked) > MOST_NAMES or (asked == register.asked and not add):
                break
            if (yield from self._replica.write(rewritten(register, word(self._chance), asked=asked))):
                return True
        return False

    def _withdraw(self, record: Record, event: type[LauncherDied | HostSilent]) -> Steps[None]:
        if record.node_id != self._withdrawing:  # else the store has refused the last attempt
            self._reporter.tell(event, dead=record.node_id, addr=record.addr)
        self._withdrawing = record.node_id
        yield from ask(CoordinationBackend.withdraw, record.node_id, record.seq, self._ttl)
        self._withdrawing = ""
