"""Writes the records of nodes, keeps them alive, and takes the lead for them.

A node is a key with a lease; the revision that created the key is the node's arrival number. The leader's key has the
lease of the leader's node.

A keep-alive is two requests: one renews the lease, the other reads the *signs*: the leader, its last keep-alive, and
the register's token. Only the leader's keep-alives write to etcd's log.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from time import monotonic

from rdzv_core.backend import KeepAliveAnswer
from rdzv_core.errors import visible

from .gateway import (
    Compare,
    Delete,
    Gateway,
    KeyValue,
    Op,
    Put,
    Range,
    RangeReply,
    Refusal,
    Txn,
    seconds_of,
    whole_seconds,
)
from .keys import RunKeys, is_seq, node_value, overtakes, tombstone, withdrew_after, withdrew_at_or_after

logger = logging.getLogger("rdzv_core.etcd")

_TRIES = 5  # if a new lease has expired before its use
_OVERDUE = 1.0  # seconds; etcd removes an expired lease in half of that
_REMINDER = 60.0  # seconds between two warnings of a full database


@dataclass(frozen=True, slots=True, kw_only=True)
class _Presence:
    """How this client keeps one node alive."""

    lease: int
    seq: int
    """Of the record that has this lease; -1 for none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Beat:
    """The leader's last keep-alive that this client has seen."""

    mod_revision: int
    seen_at: float
    """When this client first saw it, by its monotonic clock."""


class Nodes:
    """Writes the records of the nodes of one run. Each step returns whether it took effect, and the signs."""

    def __init__(self, gateway: Gateway, keys: RunKeys) -> None:
        self._gateway = gateway
        self._keys = keys
        self._presences: dict[str, _Presence] = {}
        self._beat: _Beat | None = None
        self._leader_seen: bytes | None = None
        self._warn_at = 0.0

    def announce(self, node_id: str, seq: int, record: bytes, ttl: float, lead: bool) -> tuple[bool, RangeReply]:
        """Store the node's record, unless a later call has overtaken this one."""
        node, tomb = self._keys.node(node_id), self._keys.tomb(node_id)

        def steps(lease: int) -> list[Op]:
            return [Put(node, node_value(seq, bytes(record)), lease), Delete(tomb), self._lead(node_id, lease, lead)]

        lease, signs = self._write("announce a node", node_id, seq, ttl, withdrew_at_or_after(tomb, seq), steps)
        if lease is not None:
            self._presences[node_id] = _Presence(lease=lease, seq=seq)
        return lease is not None, signs

    def withdraw(self, node_id: str, seq: int, ttl: float) -> tuple[bool, RangeReply]:
        """Replace the node's record by a tombstone, unless a later call has overtaken this one."""
        node, tomb = self._keys.node(node_id), self._keys.tomb(node_id)

        def steps(lease: int) -> list[Op]:
            return [Put(tomb, tombstone(seq), lease), Delete(node), self._lead(node_id, lease, False)]

        lease, signs = self._write("withdraw a node", node_id, seq, ttl, withdrew_after(tomb, seq), steps)
        if lease is not None:
            self._presences[node_id] = _Presence(lease=lease, seq=-1)
        return lease is not None, signs

    def _write(
        self, what: str, node_id: str, seq: int, ttl: float, withdrawn: Compare, steps: Callable[[int], list[Op]]
    ) -> tuple[int | None, RangeReply]:
        """Run ``steps`` with the node's lease, and return it. None if the node is ``withdrawn`` or has a higher seq."""
        for tries_left in reversed(range(_TRIES)):
            lease = self._lease_for(what, node_id, seq, ttl)
            unless_overtaken = Txn([overtakes(self._keys.node(node_id), seq)], otherwise=steps(lease))
            unless_withdrawn = Txn([withdrawn], otherwise=[unless_overtaken])
            try:
                reply = self._gateway.txn(what, Txn([], then=[unless_withdrawn, Range(*self._keys.signs)]))
                break
            except Refusal as refusal:
                if not refusal.lease_not_found or not tries_left:
                    raise
                self._presences.pop(node_id, None)  # the lease expired between the two requests
        is_late = reply.txn(0).succeeded or reply.txn(0).txn(0).succeeded
        return None if is_late else lease, reply.range(1)

    def _lease_for(self, what: str, node_id: str, seq: int, ttl: float) -> int:
        """Return a lease of this length for the node: its present one, renewed, or a new one."""
        held = self._presences.get(node_id)
        if held is not None and seconds_of(held.lease) == whole_seconds(ttl):
            if held.seq > seq or self._gateway.keep_alive(what, held.lease):
                return held.lease
            self._presences.pop(node_id, None)
        return self._gateway.grant(what, whole_seconds(ttl))

    def _lead(self, node_id: str, lease: int, lead: bool) -> Txn:
        """Take the leader's key if it is vacant, keep it if it is ours; or give it up."""
        leader, beat, name = self._keys.leader, self._keys.beat, node_id.encode()
        mine = Compare(leader, "VALUE", "EQUAL", name)
        if not lead:
            return Txn([mine], then=[Delete(leader), Delete(beat)])
        take: list[Op] = [Put(leader, name, lease), Put(beat, b"", lease)]
        move = Txn([mine], then=take)
        keep = Txn([mine, Compare(leader, "LEASE", "EQUAL", lease)], then=[Put(beat, b"", lease)], otherwise=[move])
        return Txn([Compare(leader, "CREATE", "EQUAL", 0)], then=take, otherwise=[keep])

    def keep_alive(self, node_id: str, seq: int, ttl: float, lead: bool) -> tuple[bool, RangeReply]:
        """Renew the node's record, and its lead."""
        mine = node_id.encode()
        presence, is_new = self._renewed(node_id, seq, ttl)
        may_lead = presence is not None and self._leader_seen in (None, mine)
        known, signs = self._look(node_id, seq, presence, is_new, lead if may_lead else None)
        if presence is not None and known:
            self._presences[node_id] = presence
            leader = signs.find(self._keys.leader)
            if not may_lead and (leader is None or leader.value == mine):
                return self._look(node_id, seq, presence, False, lead)
        return known, signs

    def _renewed(self, node_id: str, seq: int, ttl: float) -> tuple[_Presence | None, bool]:
        """Renew the lease of the record with this seq. Return it, and whether it is new and not yet bound."""
        what = "send a keep-alive"
        held = self._presences.get(node_id)
        if held is None or held.seq != seq:
            held = self._stored(node_id, seq)
        if held is None:
            return None, False
        if seconds_of(held.lease) != whole_seconds(ttl):
            return replace(held, lease=self._gateway.grant(what, whole_seconds(ttl))), True
        if self._gateway.keep_alive(what, held.lease):
            return held, False
        self._presences.pop(node_id, None)
        return None, False

    def _stored(self, node_id: str, seq: int) -> _Presence | None:
        """Read the node's record; None if there is none with this seq."""
        record = self._gateway.range("send a keep-alive", Range(self._keys.node(node_id)))[0].only
        if record is None or not record.value.startswith(node_value(seq, b"")):
            return None
        return _Presence(lease=record.lease, seq=seq)

    def _look(
        self, node_id: str, seq: int, presence: _Presence | None, is_new: bool, lead: bool | None
    ) -> tuple[bool, RangeReply]:
        """Check the record and read the signs. If asked, bind a new lease, and take or give up the lead."""
        node = self._keys.node(node_id)
        signs = Range(*self._keys.signs)
        steps: list[Op] = []
        if presence is not None and is_new:
            steps.append(Put(node, None, presence.lease))
        if presence is not None and lead is not None:
            steps.append(self._lead(node_id, presence.lease, lead))
        txn = Txn(is_seq(node, seq), then=[*steps, signs], otherwise=[signs])
        try:
            reply = self._gateway.txn("send a keep-alive", txn, writes=bool(steps))
        except Refusal as refusal:
            if not refusal.is_full or is_new:
                raise
            # The lease is renewed, and plain reads still work.
            if monotonic() >= self._warn_at:
                self._warn_at = monotonic() + _REMINDER
                logger.warning(
                    "run '%s' continues, but cannot form a new round: %s", self._keys.run_id, visible(str(refusal))
                )
            return self._stored(node_id, seq) is not None, self._gateway.range("send a keep-alive", signs)[0]
        return reply.succeeded, reply.range(-1)

    def answer(self, node_id: str, known: bool, signs: RangeReply) -> KeepAliveAnswer:
        """Build the answer to a keep-alive from the signs."""
        found = {kv.key: kv for kv in signs.kvs}
        leader, beat, fence = (found.get(key) for key in (self._keys.leader, self._keys.beat, self._keys.fence))
        self._leader_seen = None if leader is None else leader.value
        return KeepAliveAnswer(
            known=known,
            leads=known and leader is not None and leader.value == node_id.encode(),
            lease_remaining=0.0 if leader is None else self._lease_left(leader, beat),
            token=None if fence is None else f"{fence.mod_revision}.{fence.value.decode('ascii', 'replace')}",
        )

    def _lease_left(self, leader: KeyValue, beat: KeyValue | None) -> float:
        """Seconds until the leader's lease ends, at most. They count from when we first saw its last beat."""
        now = monotonic()
        revision = beat.mod_revision if beat is not None else leader.mod_revision
        if self._beat is None or self._beat.mod_revision != revision:
            self._beat = _Beat(mod_revision=revision, seen_at=now)
        left = seconds_of(leader.lease) - (now - self._beat.seen_at)
        if left < -_OVERDUE:  # it was renewed without a beat: the database is full, or etcd has a new leader
            left = seconds_of(leader.lease)
        return max(0.01, left)
