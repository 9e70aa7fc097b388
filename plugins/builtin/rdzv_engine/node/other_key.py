"""A new node beside a register with another run key, or with a key on one side only (rule 10).

The node withdraws its record, as do the others of its job. So each record that stays belongs to the other job. The
register is not authentic, so it only says how long to wait: whoever can forge it can delete it too.
"""

from __future__ import annotations

from random import Random

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousStateError
from rdzv_core.events import OtherJobFound
from rdzv_engine.machine.register import Closed, Register
from rdzv_engine.node.clock import Clock
from rdzv_engine.node.leading import word
from rdzv_engine.node.newcomer import EXPIRY_DELAY
from rdzv_engine.node.orders import Steps, ask
from rdzv_engine.node.reporter import Reporter
from rdzv_engine.node.settings import SessionSettings
from rdzv_engine.wire import encode_register, peek_register

PAUSE = 1.0
"""Seconds between two looks."""


class OtherKey:
    """Waits until the other job has no node, and then replaces its register with a closed one of this node's key."""

    def __init__(self, settings: SessionSettings, *, clock: Clock, chance: Random, reporter: Reporter) -> None:
        self._settings, self._clock, self._chance, self._reporter = settings, clock, chance, reporter
        self._since = clock.monotonic()
        self._occupied_since: float | None = None
        self._has_told = False
        self.look_at = self._since

    def is_free(self, deadline: float) -> Steps[bool]:
        """Look once. Returns whether the other key's register is gone.

        Raises:
            RendezvousStateError: A node of the other job lives, or the join's ``deadline`` has come.
        """
        asked_at, held = self._clock.monotonic(), (yield from ask(CoordinationBackend.get_state))
        if held is None or (theirs := peek_register(held[0])) is None:
            return True
        nodes = yield from ask(CoordinationBackend.count)
        now, ttl = self._clock.monotonic(), theirs.rules.ttl + EXPIRY_DELAY
        self._occupied_since = (self._occupied_since or now) if nodes else None
        # Silent members may only be cut off from the store, and a close by hand is meant to keep nodes out.
        is_over = not theirs.closed.by_hand if theirs.closed else theirs.lost >= theirs.world
        free_at = self._since + (0.0 if is_over else self._settings.closed_ttl)
        if not nodes and now >= free_at:
            yield from ask(CoordinationBackend.set_state, encode_register(self._closed()), held[1])
            return False  # the next look shows who has written
        if now >= deadline or asked_at >= (self._occupied_since or now) + ttl:
            raise RendezvousStateError(self._refusal(has_nodes=bool(nodes)))
        if not self._has_told:
            self._has_told = True
            self._reporter.tell(OtherJobFound, difference="another run key", patience=max(ttl, free_at - now))
        self.look_at = min(now + PAUSE, deadline)
        return False

    def _closed(self) -> Register:
        reason = "it had another run key, and no node was left"
        closed = Closed(by=self._reporter.node_id, outcome="ended", reason=reason, at=self._clock.wall())
        life, write_id = word(self._chance), word(self._chance)
        return Register(life=life, revision=1, write_id=write_id, rules=self._settings.rules, closed=closed)

    def _refusal(self, *, has_nodes: bool) -> str:
        run, seconds = self._settings.run_id, self._settings.closed_ttl
        return (
            f"Run '{run}' {'has nodes' if has_nodes else 'had a job'} with another run key than this node, or only one "
            "of the two has a key. To join that job, set the RDZV_RUN_KEY or RDZV_RUN_KEY_FILE of its nodes, or "
            f"remove it if they have none. When its nodes have gone, a new job waits at most {seconds:g} s "
            f"(closed_ttl) for the id; `rdzv free {run}` frees it at once."
        )
