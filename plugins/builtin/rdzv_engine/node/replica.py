"""The register as one node knows it: from the store, or during an outage from its peers."""

from __future__ import annotations

import math

from rdzv_core.backend import Audience, CoordinationBackend
from rdzv_core.errors import RendezvousStateError
from rdzv_engine.machine.register import Register
from rdzv_engine.node.clock import Clock
from rdzv_engine.node.orders import StateSeen, Steps, ask
from rdzv_engine.wire import decode_register, encode_register, peek_register

GRACE = 0.2
"""Seconds that a pushed register may lag behind the token that a keep-alive reported before it is read."""

REMEMBERED_ROUNDS = 100


class Replica:
    """Reads and writes the register, and knows when to read it again."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.stored: Register | None = None
        """As last read, or as a peer has told it during an outage; None if the store held none."""
        self.known: Register | None = None
        """The newest one that this node has acted on. None for a node that has never seen the run open."""
        self.token: object = None
        self.is_read = False
        """``stored`` and ``token`` come from the store; False until the first look, and after :meth:`believe_peers`."""
        self.has_other_key = False
        """The last register could not be read, because it has another run key than this node."""
        self.is_taken = False
        """A job with another run key has followed this node's job in the run. That is final."""
        self.read_at: float | None = None
        """When to read it; None if a push will do."""
        self.changes = 0
        """Grows whenever ``stored`` changes."""
        self.changed_at = 0.0
        """When ``stored`` came."""
        self.lost_at = -math.inf
        """When the store was last seen to have lost data. For a TTL after that, silent nodes do not count as dead."""
        self._round_ids: dict[tuple[str, int], str] = {}
        """The last rounds that this node has seen, by life and number."""
        self._told: Register | None = None
        """The newest one that peers have sent since the last read."""

    def read_soon(self, delay: float = 0.0) -> None:
        """Read within ``delay`` seconds."""
        at = self._clock.monotonic() + delay
        self.read_at = at if self.read_at is None else min(self.read_at, at)

    @property
    def is_due(self) -> bool:
        """It is to be read now."""
        return self.read_at is not None and self._clock.monotonic() >= self.read_at

    def read(self) -> Steps[None]:
        """Read the register."""
        found = yield from ask(CoordinationBackend.get_state)
        self.read_at = self._told = None
        self.adopt(*found if found is not None else (None, None))

    def write(self, register: Register, audience: Audience | None = None) -> Steps[bool]:
        """Write the register if the store still holds ``stored``; returns whether it did."""
        if self.is_taken:
            raise RendezvousStateError("A job with another run key has taken the run id.")
        state = encode_register(register)
        if audience is None:
            written = yield from ask(CoordinationBackend.set_state, state, self.token)
        else:
            written = yield from ask(CoordinationBackend.set_state_for, state, self.token, audience)
        data, token, did = written if written is not None else (None, None, False)
        self.adopt(data, token)
        return did

    def adopt(self, data: bytes | None, token: object) -> None:
        """Take in what the store holds; None if it holds nothing."""
        theirs = None if data is None else peek_register(data)
        self.has_other_key = theirs is not None
        if data is None:
            self._lose(None)
        elif self.is_read and token == self.token:
            return  # nothing new; a read that is due for a newer one stays due
        elif theirs is None or self.known is None:
            self._take(decode_register(data), token)
        elif (theirs.round_id or theirs.after) and theirs.life != self.known.after:
            self.is_taken, self.token = True, token
            self.changes += 1
        else:  # no job has ended or begun since, or the store has fallen back to the job before
            self._lose(token)

    def _lose(self, token: object) -> None:
        self.stored, self.token, self.is_read, self.read_at = None, token, True, None
        self.changes += 1
        if self.known is not None:
            self.lost_at = self._clock.monotonic()

    def _take(self, register: Register, token: object) -> None:
        if _replaced(self.stored, register) or (self.known is not self.stored and _replaced(self.known, register)):
            self.lost_at = self._clock.monotonic()
        self._yield_to_other_history(register)
        self.stored, self.token, self.is_read, self.read_at = register, token, True, None
        self.changed_at = self._clock.monotonic()
        self.changes += 1

    def _yield_to_other_history(self, register: Register) -> None:
        """Forget the known rounds if the store has formed others in their place: they were on an old primary."""
        known, key = self.known, (register.life, register.round)
        has_diverged = self._round_ids.get(key, register.round_id) != register.round_id
        if has_diverged and known is not None and known.life == register.life and not known.is_closed_by_hand:
            self.known, self.lost_at, self._round_ids = register, self._clock.monotonic(), {}
        self._round_ids[key] = register.round_id
        if len(self._round_ids) > REMEMBERED_ROUNDS:
            del self._round_ids[next(iter(self._round_ids))]

    def saw(self, seen: StateSeen) -> None:
        """A watcher saw the register."""
        if self.is_read and seen.token == self.token:
            return
        register = None if peek_register(seen.data) else decode_register(seen.data)
        if register is None or (self.stored is not None and register.precedes(self.stored)):
            self.read_soon()  # a push that came late, or a store that fell back: only a read can tell
        else:
            self._take(register, seen.token)

    def hear(self, register: Register) -> None:
        """A peer has sent its register. If that is news, ask the store: while it answers, only it counts (rule 8)."""
        if self._is_news(register) and (self._told is None or self._told.precedes(register)):
            self._told = register
            self.read_soon(GRACE)

    def believe_peers(self) -> bool:
        """The store does not answer: take what peers have sent. Returns whether ``stored`` comes from them."""
        told, self._told = self._told, None
        if told is not None and self._is_news(told):
            self._take(told, self.token)
            self.is_read = False
            self.read_soon()
        return self.stored is not None and not self.is_read

    def _is_news(self, register: Register) -> bool:
        """Also if the store has pushed it, and went away before this node could act on it."""
        known, stored = self.known, self.stored
        is_newest = stored is None or stored == register or stored.precedes(register)
        return known is not None and known.precedes(register) and is_newest

    def compare(self, token: object) -> None:
        """A keep-alive has shown the register's present token."""
        if token != self.token:
            self.read_soon(GRACE)
        elif token is None:
            self.is_read = True
            if self.known is None:
                self.read_at = None  # the run has no register yet

    def remember(self, *, own: bool = False) -> None:
        """Set ``known`` to the register as last read, unless that is of another life of the run than this node.

        A node is of the life that it finds open, or that it closes itself (``own``), and of no later one.
        """
        stored, known = self.stored, self.known
        if stored is None or stored is known:
            return
        if known is None:
            belongs = own or stored.closed is None
        else:
            belongs = stored.life == known.life or (known.closed is None and stored.after != known.life)
        if belongs:
            self.known = stored


def _replaced(old: Register | None, found: Register) -> bool:
    """Whether the store fell back from ``old``, or somebody had to write ``old`` again."""
    if old is None:
        return False
    return found.precedes(old) or (
        (found.life, found.revision) == (old.life, old.revision) and found.write_id != old.write_id
    )
