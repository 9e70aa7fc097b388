"""A new node beside a register with another run key, or with a key on one side only (rule 10).

The node withdraws its record, as do the others of its job. So each record that stays belongs to the other job. The
register is not authentic, so it only says how long to wait: whoever can forge it can delete it too.
"""

from __future__ import annotations

import shlex
from random import Random

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousStateError
from rdzv_core.events import OtherJobFound
from rdzv_engine.machine.decide import HOLD_INTERVALS
from rdzv_engine.machine.register import Closed, Register
from rdzv_engine.node.clock import Clock
from rdzv_engine.node.leading import word
from rdzv_engine.node.newcomer import EXPIRY_DELAY
from rdzv_engine.node.node_lists import read_roster, readable_records
from rdzv_engine.node.orders import Steps, ask
from rdzv_engine.node.reporter import Reporter
from rdzv_engine.node.settings import SessionSettings
from rdzv_engine.wire import encode_register, peek_register

PAUSE, FEW = 1.0, 64
"""Seconds between two looks, for each so many members of the other job: a look reads all their records."""


class OtherKey:
    """Waits until the other job has no node, and then replaces its register with a closed one of this node's key."""

    def __init__(self, settings: SessionSettings, *, clock: Clock, chance: Random, reporter: Reporter) -> None:
        self._settings, self._clock, self._chance, self._reporter = settings, clock, chance, reporter
        self._since = clock.monotonic()
        self._occupied_since: float | None = None
        self._theirs: Register | None = None
        """As at the last look."""
        self._holds_until = self._since
        """After trouble with the store, the other job's nodes have until then to show that they live."""
        self._has_told = False
        self.look_at = self._since

    def is_free(self, deadline: float) -> Steps[bool]:
        """Look once. Returns whether the other key's register is gone.

        Raises:
            RendezvousStateError: A node of the other job lives, or the join's ``deadline`` has come.
        """
        asked_at, held = self._clock.monotonic(), (yield from ask(CoordinationBackend.get_state))
        before, self._theirs = self._theirs, peek_register(held[0]) if held else None
        if held is None:
            return self._stays_empty(before, deadline)
        if (theirs := self._theirs) is None:
            return True
        has_nodes, has_strangers = yield from _look_at_records()
        now, ttl = self._clock.monotonic(), theirs.rules.ttl + EXPIRY_DELAY
        if theirs.closed is None and now - self.look_at > theirs.rules.ttl - theirs.rules.interval:
            self._holds_until = now + ttl  # their records may have expired in an outage
        # Silent members may only be cut off from the store, and a close by hand is meant to keep nodes out.
        is_over = not theirs.closed.by_hand if theirs.closed else theirs.lost >= theirs.world
        free_at = max(self._holds_until, self._since + (0.0 if is_over else self._settings.closed_ttl))
        if not has_nodes and now >= free_at:
            yield from ask(CoordinationBackend.set_state, encode_register(self._end_of(theirs)), held[1])
            return False  # the next look shows who has written
        self._occupied_since = (self._occupied_since or now) if has_strangers and theirs.closed is None else None
        if now >= deadline or asked_at >= (self._occupied_since or now) + ttl:
            raise RendezvousStateError(self._refusal(has_nodes=has_strangers))
        if not self._has_told:
            self._has_told = True
            self._reporter.tell(OtherJobFound, difference="another run key", patience=max(ttl, free_at - now))
        self.look_at = min(now + min(PAUSE * max(1, theirs.world // FEW), ttl), deadline)
        return False

    def _stays_empty(self, before: Register | None, deadline: float) -> bool:
        """The store has no register. If it has lost that of a live job, its nodes write it again (rule 13)."""
        now = self._clock.monotonic()
        if before is not None and before.closed is None:
            self._holds_until = now + HOLD_INTERVALS * before.rules.interval
        if deadline <= now < self._holds_until:
            raise RendezvousStateError(self._refusal(has_nodes=False))
        self.look_at = min(now + PAUSE, deadline)
        return now >= self._holds_until

    def _end_of(self, theirs: Register) -> Register:
        """It has their life, so that the next one names it. Without ``after``, their nodes may still take it back."""
        reason = "it had another run key, and no node was left"
        closed = Closed(by=self._reporter.node_id, outcome="ended", reason=reason, at=self._clock.wall())
        rules, write_id, after = self._settings.rules, word(self._chance), theirs.life if theirs.closed else ""
        return Register(life=theirs.life, revision=1, write_id=write_id, rules=rules, after=after, closed=closed)

    def _refusal(self, *, has_nodes: bool) -> str:
        run, seconds = self._settings.run_id, self._settings.closed_ttl
        return (
            f"Run '{run}' {'has nodes' if has_nodes else 'had a job'} with another run key than this node, or only one "
            "of the two has a key. To join that job, set the RDZV_RUN_KEY or RDZV_RUN_KEY_FILE of its nodes, or "
            f"remove it if they have none. When its nodes have gone, a new job waits at most {seconds:g} s "
            f"(closed_ttl) for the id; `rdzv free {shlex.quote(run)}` frees it at once."
        )


def _look_at_records() -> Steps[tuple[bool, bool]]:
    """Return whether the run has any node, and whether one is known to have another key."""
    try:
        roster = yield from read_roster()
    except RendezvousStateError:  # most have
        return True, True
    return bool(roster.records), len([*readable_records(roster)]) < len(roster.records)
