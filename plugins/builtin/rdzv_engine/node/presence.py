"""A node's record in the store: announced when it has changed, kept alive, and withdrawn."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace

from rdzv_core.backend import CoordinationBackend, KeepAliveAnswer
from rdzv_core.errors import RendezvousConnectionError
from rdzv_engine.machine.abilities import MINOR
from rdzv_engine.machine.record import LONGEST_DOMAIN, Claim, Record
from rdzv_engine.machine.register import Register
from rdzv_engine.node.clock import Clock
from rdzv_engine.node.orders import Locate, Steps, ask
from rdzv_engine.node.settings import SessionSettings
from rdzv_engine.node.stage import Stage
from rdzv_engine.wire import encode_record

LONGEST_STRETCH = 8
"""On a slow store, a node's TTL and interval are at most so many times those of the run."""


def stretch_for(seconds: float, interval: float) -> int:
    """Return the factor for TTL and interval after a keep-alive that took so long (rule 3).

    It leaves half of the time for other calls. It is a power of two, because a new TTL costs some stores a write.
    """
    return 1 if seconds <= interval else min(2 ** math.ceil(math.log2(2 * seconds / interval)), LONGEST_STRETCH)


class Presence:
    """Writes this node's record, and knows which one the store has."""

    def __init__(self, identity: Record, settings: SessionSettings, clock: Clock) -> None:
        self.identity = replace(identity, minor=MINOR)
        """What the record says at every stage. Its address is empty until it was found out."""
        self._settings = settings
        self._clock = clock
        self._seq = 0
        self._built = self.identity
        self._built_from: object = None
        self._record: Record | None = None
        """The record that the store holds, without its ``seq``; None if it holds none, or an old one."""
        self._stored_seq: int | None = None
        """That of the record which the store holds; None if that is not certain."""
        self._answered = ""
        """The last write of the register that asked this node."""
        self.is_there = False
        """The store may hold a record, which must be kept alive or withdrawn."""
        self.keep_alive_at = 0.0
        """When the next keep-alive is due."""
        self._kept_alive = (0.0, 0.0)
        """When the last one was sent, and how long it took."""
        self._wanted_by = math.inf
        """When the next one is needed for another reason than the TTL."""
        self._stretches = (1, 1)
        """The factors of the last keep-alive, and of the next."""

    @property
    def _ttl(self) -> float:
        return self._settings.rules.ttl * self._stretches[1]

    @property
    def stretch(self) -> int:
        """The record has at least so many times the run's TTL, whether or not the next keep-alive arrives."""
        return min(self._stretches)

    @property
    def interval(self) -> float:
        """The longest time between two keep-alives."""
        return self._settings.rules.interval * max(self._stretches)

    def describe(self, attributes: Mapping[str, str]) -> None:
        """Add attributes to the record. The attribute ``domain`` sets the node's domain if it has none."""
        domain = self.identity.domain or attributes.get("domain", "")[-LONGEST_DOMAIN:]
        self.identity = replace(self.identity, attrs={**self.identity.attrs, **attributes}, domain=domain)

    def note_lag(self, *, lags: bool) -> None:
        """Let the record say whether this node lags (rule 11)."""
        if lags != self.identity.lags:
            self.identity = replace(self.identity, lags=lags)

    def locate(self) -> Steps[None]:
        """Find out where others reach this node. DNS may not know the store's name yet: then it is tried again."""
        self.identity = replace(self.identity, addr=(yield from Locate().ask()))

    def _record_of(self, stage: Stage) -> Record:
        claimed = stage.assignment if stage.claims else None
        facts = self.identity, stage.last_round, claimed, stage.steady, stage.after, stage.done, stage.report
        if facts != self._built_from:  # each turn asks twice, and comparing is much cheaper than building
            self._built_from = facts
            self._built = replace(
                self.identity,
                last_round=stage.last_round,
                claim=None if claimed is None else Claim(round=claimed.round, round_id=claimed.round_id),
                steady=stage.steady,
                after=stage.after,
                done=stage.done,
                report=stage.report,
            )
        return self._built

    def is_outdated(self, stage: Stage) -> bool:
        """Whether the stored record differs from the one for ``stage``."""
        if stage.is_idle:
            return self.is_there
        wanted = self._record_of(stage)
        return wanted is not self._record and wanted != self._record

    def answer_if_asked(self, register: Register | None) -> None:
        """If another member doubts that this one lives, write the record again: its ``seq`` grows (rule 8)."""
        if register is not None and self.identity.node_id in register.asked and register.write_id != self._answered:
            self._answered, self._record = register.write_id, None

    def announce(self, stage: Stage, *, lead: bool) -> Steps[KeepAliveAnswer]:
        """Write the record."""
        self._seq += 1
        record, sent = self._record_of(stage), self._clock.monotonic()
        data = encode_record(replace(record, seq=self._seq))
        self.is_there = True  # also if the answer is lost
        try:
            answer = yield from ask(CoordinationBackend.announce, record.node_id, self._seq, data, self._ttl, lead=lead)
        except RendezvousConnectionError as error:
            if error.maybe_applied:
                self._stored_seq = None
            raise

        self._took(answer, sent)
        if answer.known:
            self._record, self.is_there = record, True
            self._stored_seq = self._seq
        return answer

    @property
    def can_keep_old_record(self) -> bool:
        """After a failed :meth:`announce`: whether the store has kept the record before it."""
        return self._stored_seq is not None

    def keep_alive(self, group: str, *, lead: bool) -> Steps[KeepAliveAnswer]:
        """Renew the record."""
        sent, node_id, keep = self._clock.monotonic(), self.identity.node_id, max(self._settings.keep, 2 * self._ttl)
        seq = self._seq if self._stored_seq is None else self._stored_seq
        answer = yield from ask(
            CoordinationBackend.keep_alive, node_id, seq, self._ttl, lead=lead, keep=keep, group=group
        )
        self._took(answer, sent)
        return answer

    def _took(self, answer: KeepAliveAnswer, sent: float) -> None:
        interval = self._settings.rules.interval
        self._stretches = self._stretches[1], stretch_for(self._clock.monotonic() - sent, interval)
        self.keep_alive_at = sent + interval * self.stretch
        self._kept_alive, self._wanted_by = (sent, self._clock.monotonic() - sent), math.inf
        if not answer.leads and answer.lease_remaining > 0:
            self.keep_alive_soon(answer.lease_remaining + 0.01)  # the lease may be vacant then
        if not answer.known:
            self._record = self._stored_seq = None

    def keep_alive_soon(self, delay: float = 0.0) -> None:
        """Send the next keep-alive within ``delay`` seconds."""
        self._wanted_by = min(self._wanted_by, self._clock.monotonic() + delay)
        self.keep_alive_at = min(self.keep_alive_at, self._wanted_by)

    def keep_alive_after(self, calls: int) -> float:
        """Return until when so many urgent calls may go before the next keep-alive. The record outlasts them."""
        (sent, seconds), rules, stretch = self._kept_alive, self._settings.rules, self._stretches[0]
        latest = min(stretch * rules.interval + seconds, stretch * rules.ttl - (calls + 0.5) * seconds)
        return max(self.keep_alive_at, min(sent + latest, self._wanted_by))

    def withdraw(self, keep: float | None) -> Steps[None]:
        """Remove the record. With ``keep`` the run's keys expire in so many seconds."""
        self._seq += 1
        self._stored_seq = None
        yield from ask(CoordinationBackend.withdraw, self.identity.node_id, self._seq, self._ttl, keep=keep)
        self._record, self.is_there = None, False
