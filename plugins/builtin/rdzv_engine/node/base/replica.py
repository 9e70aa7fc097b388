"""One node's copy of the register, the value that all nodes of a run share and that holds the leader's decision.

The copy comes from the store, or during an outage from the node's peers.
"""

from __future__ import annotations

import math

from rdzv_core.backend import Audience, CoordinationBackend
from rdzv_core.errors import RendezvousStateError
from rdzv_engine.machine.state.register import Register
from rdzv_engine.node.base.clock import Clock
from rdzv_engine.node.base.orders import StateSeen, Steps, ask
from rdzv_engine.wire import decode_register, encode_register, peek_register

PUSH_GRACE_SECONDS = 0.2
"""Seconds for which a node waits for the push of a register that it has heard of, before it reads that itself."""

REMEMBERED_ROUNDS = 100
"""For so many rounds, a node notices if the store has another round under the same number."""


class Replica:
    """Reads and writes the register, and knows when to read it again."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.last_seen: Register | None = None
        """The register from the store, or from a peer during an outage; None if the store held none."""
        self.own_job_register: Register | None = None
        """The newest register of this node's own job that it has acted on; None if it has never seen the run open."""
        self.token: object = None
        """Identifies the last write that this node has seen in the store. A write with an old token fails."""
        self.is_from_store = False
        """``last_seen`` and ``token`` are the store's; False before the first look, and after :meth:`believe_peers`."""
        self.has_other_key = False
        """The last register could not be read, because it has another run key than this node."""
        self.is_run_taken_over = False
        """A job with another run key has followed this node's job in the run. That is final."""
        self.next_read_at: float | None = None
        """When to read the register; None if no read is needed, because the store pushes each change."""
        self.update_count = 0
        """Grows whenever ``last_seen`` changes."""
        self.changed_at = 0.0
        """When ``last_seen`` came."""
        self.data_loss_seen_at = -math.inf
        """When the store was last seen to have lost data. For a TTL after that, silent nodes do not count as dead."""
        self._round_ids: dict[tuple[str, int], str] = {}
        """The last rounds that this node has seen, by life and number."""
        self._from_peers: Register | None = None
        """The newest register that peers have sent since the last read."""

    def read_soon(self, delay: float = 0.0) -> None:
        """Read within ``delay`` seconds."""
        at = self._clock.monotonic() + delay
        self.next_read_at = at if self.next_read_at is None else min(self.next_read_at, at)

    @property
    def is_read_due(self) -> bool:
        """Whether ``next_read_at`` has come."""
        return self.next_read_at is not None and self._clock.monotonic() >= self.next_read_at

    def read(self) -> Steps[None]:
        """Read the register."""
        found = yield from ask(CoordinationBackend.get_state)
        self.next_read_at = None
        self._from_peers = None

        data, token = found if found is not None else (None, None)
        self.adopt(data, token)

    def write(self, register: Register, audience: Audience | None = None) -> Steps[bool]:
        """Write the register if the store still holds ``last_seen``; returns whether it did."""
        if self.is_run_taken_over:
            raise RendezvousStateError("A job with another run key has taken the run id.")

        state = encode_register(register)
        if audience is None:  # only a new round has one: it tells the store which nodes to wake first
            answer = yield from ask(CoordinationBackend.set_state, state, self.token)
        else:
            answer = yield from ask(CoordinationBackend.set_state_for, state, self.token, audience)

        # The answer has what the store holds now, also if another node has written first. None means an empty store.
        data, token, is_written = answer if answer is not None else (None, None, False)
        self.adopt(data, token)
        return is_written

    def adopt(self, data: bytes | None, token: object) -> None:
        """Update this copy from the register that the store has returned; ``data`` is None if the store holds none.

        A register that is signed with another run key than this node's belongs to another job, and is never copied.
        """
        if data is None:
            self.has_other_key = False
            self._note_missing(None)
            return

        theirs = peek_register(data)  # it decodes only a register with another run key, and returns None for ours
        self.has_other_key = theirs is not None
        if self.is_from_store and token == self.token:
            return  # nothing new; ``next_read_at`` stays, because this node may have heard of a newer register

        # Decode the register in two cases. Usually, it has our own key. Or this node is new, and has found another key:
        # decode_register() then raises, which makes the session wait for the other job to end.
        if theirs is None or self.own_job_register is None:
            self._set_last_seen(decode_register(data), token)
            return

        # This node has a job, and finds the register of a job with another run key (rule 10).
        is_replacement_final = bool(theirs.round_id or theirs.previous_life)  # their job has begun, or ours had ended
        is_previous_job = theirs.life == self.own_job_register.previous_life  # after the store has lost data
        if is_replacement_final and not is_previous_job:
            self.is_run_taken_over = True
            self.token = token
            self.update_count += 1
        else:
            self._note_missing(token)  # so this node writes its own register again

    def _note_missing(self, token: object) -> None:
        """The store has no register that this node can use."""
        self.last_seen = None
        self._note_read(token)
        if self.own_job_register is not None:
            self.data_loss_seen_at = self._clock.monotonic()

    def _set_last_seen(self, register: Register, token: object) -> None:
        """Make ``register`` the present copy, ``last_seen``, and note whether it shows that the store has lost data.

        To tell that, compare it with the copy before, and with the newest register that this node has acted on.
        """
        own_register = self.own_job_register
        own_differs = own_register is not self.last_seen
        if _shows_data_loss(self.last_seen, register) or (own_differs and _shows_data_loss(own_register, register)):
            self.data_loss_seen_at = self._clock.monotonic()
        self._check_for_failover(register)

        self.last_seen = register
        self.changed_at = self._clock.monotonic()
        self._note_read(token)

    def _note_read(self, token: object) -> None:
        self.token = token
        self.is_from_store = True
        self.next_read_at = None
        self.update_count += 1

    def _check_for_failover(self, register: Register) -> None:
        """Notice that the store has changed to a server that missed writes, and then make its register our own.

        That shows in a round of the same job with the number of one that this node has seen, but another id. The node
        saw its round on the old primary, and the others have gone on without that round (rule 13).
        """
        own_register = self.own_job_register
        job_and_round = (register.life, register.round)
        seen_id = self._round_ids.get(job_and_round)
        has_other_round = seen_id is not None and seen_id != register.round_id
        is_same_job = own_register is not None and own_register.life == register.life
        is_final = own_register is not None and own_register.is_closed_by_hand  # not even a failover undoes that
        is_failover = has_other_round and is_same_job
        if is_failover and not is_final:
            self.own_job_register = register
            self.data_loss_seen_at = self._clock.monotonic()
            self._round_ids = {}

        self._round_ids[job_and_round] = register.round_id
        if len(self._round_ids) > REMEMBERED_ROUNDS:
            oldest = next(iter(self._round_ids))
            del self._round_ids[oldest]

    def take_push(self, seen: StateSeen) -> None:
        """Update this copy from a register that the store has pushed.

        If the register is older than the copy, or signed with another run key, plan a read instead.
        """
        if self.is_from_store and seen.token == self.token:
            return  # this node has it already
        has_other_key = peek_register(seen.data) is not None  # it decodes only a register with another run key
        if has_other_key:
            self.read_soon()  # read() passes the register to adopt(), which deals with other keys
            return

        register = decode_register(seen.data)
        if self.last_seen is not None and register.is_older_than(self.last_seen):
            self.read_soon()  # a push that came late, or a store that fell back: only a read can tell
        else:
            self._set_last_seen(register, seen.token)

    def take_from_peer(self, register: Register) -> None:
        """A peer has sent its register. If that is newer, keep it for an outage, and read the store's own (rule 8)."""
        if not self._is_news(register):
            return
        if self._from_peers is None or self._from_peers.is_older_than(register):
            self._from_peers = register
            self.read_soon(PUSH_GRACE_SECONDS)

    def believe_peers(self) -> bool:
        """While the store does not answer, use the newest register that other nodes have sent, if it is news.

        Returns whether the present copy comes from them, now or since an earlier call.
        """
        register = self._from_peers
        self._from_peers = None
        if register is not None and self._is_news(register):
            self._set_last_seen(register, self.token)
            self.is_from_store = False  # the token is that of an older register
            self.read_soon()
        return self.last_seen is not None and not self.is_from_store

    def _is_news(self, register: Register) -> bool:
        """Whether a peer's register is newer than the one that this node has acted on."""
        if self.own_job_register is None or not self.own_job_register.is_older_than(register):
            return False

        # A register that equals ``last_seen`` is news too if the store went away before this node could act on it.
        last_seen = self.last_seen
        return last_seen is None or last_seen == register or last_seen.is_older_than(register)

    def compare_token(self, token: object) -> None:
        """Plan a read if the store's present ``token``, from a keep-alive, shows that this copy may be old."""
        if token != self.token:
            self.read_soon(PUSH_GRACE_SECONDS)  # unless a push comes first
        elif token is None:
            # The store is empty, so a new node needs no read. A node that knows a register keeps any planned read.
            self.is_from_store = True
            if self.own_job_register is None:
                self.next_read_at = None

    def remember_if_own_job(self, *, own: bool = False) -> None:
        """Keep ``last_seen`` as ``own_job_register``, if it belongs to this node's job. ``life`` identifies a job.

        A new node belongs to the first job that it finds open. It changes to another job only if the store has lost its
        own. After its own job has ended, it belongs to no later one.

        ``own`` matters only for a new node. It makes a closed register count too: the caller knows that this is the end
        of the node's own job.
        """
        last_seen = self.last_seen
        own_register = self.own_job_register
        if last_seen is None or last_seen is own_register:
            return

        if own_register is None:  # a new node
            belongs = own or last_seen.closed is None
        elif last_seen.life == own_register.life:
            belongs = True
        else:
            # Another job has the run. This node's own job has ended if the node has seen it closed, or if the other job
            # names it as the one before. Otherwise the store has lost it, and this node goes on in the other job.
            has_own_job_ended = own_register.closed is not None or last_seen.previous_life == own_register.life
            belongs = not has_own_job_ended

        if belongs:
            self.own_job_register = last_seen


def _shows_data_loss(old: Register | None, found: Register) -> bool:
    """Whether the register ``found`` shows that the store has lost the write ``old``, which this node saw before.

    It does if it is older, or if it is another write with the same job and revision: somebody had to restore it.
    """
    if old is None:
        return False
    if found.is_older_than(old):
        return True

    is_same_revision = found.life == old.life and found.revision == old.revision
    return is_same_revision and found.write_id != old.write_id
