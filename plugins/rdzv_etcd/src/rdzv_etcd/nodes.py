"""Writes the records of nodes, keeps them alive, and takes the lead for them.

Each such call also reads the status: the keys that show who leads, the leader's last keep-alive, and the last write of
the run's shared state.

A record is a key with a lease. A write is ignored if a later one of the same node has reached etcd first. The leader's
key has the lease of the leader's record.

A keep-alive is two requests. One renews the lease, and the other reads the status. Only the leader's keep-alives write
to etcd's log.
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
from .keys import RunKeys, is_seq, node_value, overtakes, tombstone_value, withdrew_after, withdrew_at_or_after

logger = logging.getLogger("rdzv_core.etcd")

_TRIES = 5  # of a write, if its lease has expired each time before the write arrived
_NO_RECORD = -1  # in place of a seq
_KEEP_ALIVE = "send a keep-alive"  # for errors
_OVERDUE = 1.0  # seconds after its end by which a lease is surely gone; etcd needs half of that to remove it
_SHORTEST_LEASE_LEFT = 0.01  # seconds; any small number will do, but 0 would mean that no node leads
_WARNING_INTERVAL = 60.0  # seconds between two warnings of a full database


@dataclass(frozen=True, slots=True, kw_only=True)
class _RecordLease:
    """The lease with which this client keeps one node alive."""

    lease: int
    seq: int
    """Of the record that has this lease; ``_NO_RECORD`` after the node has withdrawn."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Heartbeat:
    """The leader's last keep-alive that this client has seen."""

    mod_revision: int
    seen_at: float
    """When this client first saw it, by its monotonic clock."""


class Nodes:
    """Writes the records of the nodes of one run.

    :meth:`announce`, :meth:`withdraw` and :meth:`keep_alive` return whether they took effect, and the status.
    """

    def __init__(self, gateway: Gateway, keys: RunKeys) -> None:
        self._gateway = gateway
        self._keys = keys
        self._record_leases: dict[str, _RecordLease] = {}
        self._heartbeat: _Heartbeat | None = None
        self._leader_seen: bytes | None = None  # the leader's id in the last answer; None if no node led
        self._warn_at = 0.0

    def announce(self, node_id: str, seq: int, record: bytes, ttl: float, lead: bool) -> tuple[bool, RangeReply]:
        """Store the node's record, unless this write is late."""
        record_key = self._keys.node(node_id)
        tombstone_key = self._keys.tombstone(node_id)

        def steps(lease: int) -> list[Op]:
            put_record = Put(record_key, node_value(seq, bytes(record)), lease)
            return [put_record, Delete(tombstone_key), self._lead_step(node_id, lease, lead)]

        # A tombstone with the same seq counts as later than the record.
        if_withdrawn = withdrew_at_or_after(tombstone_key, seq)
        lease, status = self._write_unless_late("announce a node", node_id, seq, ttl, if_withdrawn, steps)
        if lease is None:
            return False, status
        self._record_leases[node_id] = _RecordLease(lease=lease, seq=seq)
        return True, status

    def withdraw(self, node_id: str, seq: int, ttl: float) -> tuple[bool, RangeReply]:
        """Replace the node's record by a tombstone. Return whether that was done, and the status.

        It is not done if a later call of the node, with a higher ``seq``, has reached etcd first.
        """
        record_key = self._keys.node(node_id)
        tombstone_key = self._keys.tombstone(node_id)

        def steps(lease: int) -> list[Op]:
            put_tombstone = Put(tombstone_key, tombstone_value(seq), lease)
            return [put_tombstone, Delete(record_key), self._lead_step(node_id, lease, lead=False)]

        if_withdrawn = withdrew_after(tombstone_key, seq)
        lease, status = self._write_unless_late("withdraw a node", node_id, seq, ttl, if_withdrawn, steps)
        if lease is None:
            return False, status
        self._record_leases[node_id] = _RecordLease(lease=lease, seq=_NO_RECORD)
        return True, status

    def _write_unless_late(
        self, what: str, node_id: str, seq: int, ttl: float, withdrawn: Compare, steps: Callable[[int], list[Op]]
    ) -> tuple[int | None, RangeReply]:
        """Run ``steps`` with the node's lease, unless a later call has overtaken this one. Return lease and status.

        ``seq`` numbers the node's calls. The write is late if the condition ``withdrawn`` holds, or if the stored
        record has a higher seq. Then the steps do not run, and None is returned in place of the lease.
        """
        for tries_left in reversed(range(_TRIES)):
            lease = self._lease_for(what, node_id, seq, ttl)
            # etcd has no "or", so the two checks are nested. The steps run only if both conditions are false.
            has_higher_seq = overtakes(self._keys.node(node_id), seq)
            unless_overtaken = Txn([has_higher_seq], otherwise=steps(lease))
            unless_withdrawn = Txn([withdrawn], otherwise=[unless_overtaken])
            read_status = Range(*self._keys.status)
            try:
                reply = self._gateway.txn(what, Txn([], then=[unless_withdrawn, read_status]))
                break
            except Refusal as refusal:
                may_retry = refusal.lease_not_found and tries_left > 0
                if not may_retry:
                    raise
                self._record_leases.pop(node_id, None)  # the lease has just expired, so the next turn gets a new one

        # The replies are nested like the steps. "succeeded" means that a condition held: the write was late.
        status = reply.range(1)
        withdrawn_check = reply.txn(0)
        if withdrawn_check.succeeded:
            return None, status
        overtaken_check = withdrawn_check.txn(0)
        if overtaken_check.succeeded:
            return None, status
        return lease, status

    def _lease_for(self, what: str, node_id: str, seq: int, ttl: float) -> int:
        """Return a lease of this length for the node: its present one, renewed, or a new one."""
        held = self._record_leases.get(node_id)
        if held is not None and seconds_of(held.lease) == whole_seconds(ttl):
            if held.seq > seq:  # a late call must change nothing, so it does not renew the lease
                return held.lease
            is_renewed = self._gateway.keep_alive(what, held.lease)
            if is_renewed:
                return held.lease
            self._record_leases.pop(node_id, None)
        return self._gateway.grant(what, whole_seconds(ttl))

    def _lead_step(self, node_id: str, lease: int, lead: bool) -> Txn:
        """Return the part of a transaction that updates the leader's key.

        With ``lead``, it takes the key if that is vacant, and keeps it if this node has it. Without ``lead``, it
        deletes the key if this node has it.
        """
        leader = self._keys.leader
        heartbeat = self._keys.heartbeat
        is_ours = Compare(leader, "VALUE", "EQUAL", node_id.encode())
        if not lead:
            return Txn([is_ours], then=[Delete(leader), Delete(heartbeat)])

        is_vacant = Compare(leader, "CREATE", "EQUAL", 0)  # a missing key has 0 as the revision that created it
        has_this_lease = Compare(leader, "LEASE", "EQUAL", lease)
        write_heartbeat = Put(heartbeat, value=b"", lease=lease)  # only the revision of this write matters
        take: list[Op] = [Put(leader, node_id.encode(), lease), write_heartbeat]

        # Each write of the leader's key wakes all nodes. So a leader writes only the heartbeat, unless its lease is
        # new.
        move_to_lease = Txn([is_ours], then=take)
        keep = Txn([is_ours, has_this_lease], then=[write_heartbeat], otherwise=[move_to_lease])
        return Txn([is_vacant], then=take, otherwise=[keep])

    def keep_alive(self, node_id: str, seq: int, ttl: float, lead: bool) -> tuple[bool, RangeReply]:
        """Renew the node's record, and take, keep or give up the lead. It takes effect if the record has this seq.

        ``lead`` says whether the node wants to be the leader. Return whether the call took effect, and the status.
        """
        own_name = node_id.encode()
        record_lease, is_lease_new = self._renew_lease(node_id, seq, ttl)

        # Updating the lead would make the request a write to etcd's log. So skip that if another node led last time.
        was_lead_vacant_or_ours = self._leader_seen in (None, own_name)
        updates_lead = record_lease is not None and was_lead_vacant_or_ours
        lead_update = lead if updates_lead else None  # True: take or keep the lead; False: give it up; None: no write
        known, status = self._confirm_record(node_id, seq, record_lease, is_lease_new, lead=lead_update)
        if record_lease is None or not known:  # the record has gone, and the node must announce itself again
            return known, status
        self._record_leases[node_id] = record_lease
        if updates_lead:
            return known, status

        leader = status.find(self._keys.leader)
        does_another_lead = leader is not None and leader.value != own_name
        if does_another_lead:
            return known, status

        # We have skipped the update of the lead, but the other leader has gone meanwhile. So do it now.
        return self._confirm_record(node_id, seq, record_lease, is_lease_new=False, lead=lead)

    def _renew_lease(self, node_id: str, seq: int, ttl: float) -> tuple[_RecordLease | None, bool]:
        """Renew the lease of the record with this seq. Return it, or None if the record has gone.

        Also return whether the lease is a new one, to which the record must still be bound.
        """
        held = self._record_leases.get(node_id)
        if held is None or held.seq != seq:  # this client does not know the lease of that record
            held = self._read_lease(node_id, seq)
        if held is None:
            return None, False

        # The length of a lease is fixed, so a changed TTL needs a new lease.
        if seconds_of(held.lease) != whole_seconds(ttl):
            new_lease = self._gateway.grant(_KEEP_ALIVE, whole_seconds(ttl))
            return replace(held, lease=new_lease), True

        is_renewed = self._gateway.keep_alive(_KEEP_ALIVE, held.lease)
        if is_renewed:
            return held, False
        self._record_leases.pop(node_id, None)  # the lease has expired, and the record with it
        return None, False

    def _read_lease(self, node_id: str, seq: int) -> _RecordLease | None:
        """Read the lease of the node's record; None if there is no record with this seq."""
        found, _ = self._gateway.range(_KEEP_ALIVE, Range(self._keys.node(node_id)))
        record = found.only
        seq_prefix = node_value(seq, record=b"")  # the value of each record with this seq begins so
        if record is None or not record.value.startswith(seq_prefix):
            return None
        return _RecordLease(lease=record.lease, seq=seq)

    def _confirm_record(
        self, node_id: str, seq: int, held: _RecordLease | None, is_lease_new: bool, *, lead: bool | None
    ) -> tuple[bool, RangeReply]:
        """Return whether the record exists with this seq, and the status.

        If the record exists and we hold a lease for it, the same transaction also writes. With ``is_lease_new``, it
        binds the record to that lease.

        If ``lead`` is True, it takes or keeps the lead. If False, it gives the lead up. If None, it leaves the leader's
        key alone.
        """
        record_key = self._keys.node(node_id)
        writes: list[Op] = []
        if held is not None and is_lease_new:
            writes.append(Put(record_key, value=None, lease=held.lease))  # keeps the value
        if held is not None and lead is not None:
            writes.append(self._lead_step(node_id, held.lease, lead))

        read_status = Range(*self._keys.status)
        txn = Txn(is_seq(record_key, seq), then=[*writes, read_status], otherwise=[read_status])
        try:
            reply = self._gateway.txn(_KEEP_ALIVE, txn, writes=bool(writes))
        except Refusal as refusal:
            if not refusal.is_full:
                raise
            if is_lease_new:  # the record could not be bound to the new lease, so it was not renewed
                raise

            # The job can go on in a full database: the record's lease is renewed, and plain reads still work.
            self._warn_of_full_database(refusal)
            known = self._read_lease(node_id, seq) is not None
            status, _ = self._gateway.range(_KEEP_ALIVE, read_status)
            return known, status
        return reply.succeeded, reply.range(-1)  # reading the status is the last step in both cases

    def _warn_of_full_database(self, refusal: Refusal) -> None:
        if monotonic() >= self._warn_at:
            self._warn_at = monotonic() + _WARNING_INTERVAL
            logger.warning(
                "run '%s' continues, but cannot form a new round: %s", self._keys.run_id, visible(str(refusal))
            )

    def answer(self, node_id: str, known: bool, status: RangeReply) -> KeepAliveAnswer:
        """Build the answer to a keep-alive, and remember who leads. ``known``: etcd has the node's current record."""
        found = {kv.key: kv for kv in status.kvs}
        leader = found.get(self._keys.leader)
        heartbeat = found.get(self._keys.heartbeat)
        fence = found.get(self._keys.fence)

        self._leader_seen = None if leader is None else leader.value
        is_named_leader = leader is not None and leader.value == node_id.encode()
        # The token names the last write of the run's shared state, as "<revision>.<the fence's random word>".
        register_token = None if fence is None else f"{fence.mod_revision}.{fence.value.decode('ascii', 'replace')}"
        return KeepAliveAnswer(
            known=known,
            leads=known and is_named_leader,
            lease_remaining=0.0 if leader is None else self._lease_left(leader, heartbeat),
            token=register_token,
        )

    def _lease_left(self, leader: KeyValue, heartbeat: KeyValue | None) -> float:
        """Seconds until the leader's lease ends, at most. They count from when we first saw its last heartbeat."""
        now = monotonic()
        # A new revision of the heartbeat shows a new keep-alive. Without a heartbeat, the leader's own key stands in
        # for it.
        revision = heartbeat.mod_revision if heartbeat is not None else leader.mod_revision
        if self._heartbeat is None or self._heartbeat.mod_revision != revision:
            self._heartbeat = _Heartbeat(mod_revision=revision, seen_at=now)

        left = seconds_of(leader.lease) - (now - self._heartbeat.seen_at)
        # If the lease should have gone by now, it was renewed without a heartbeat: the database is full, or etcd has
        # elected a new leader of its own.
        if left < -_OVERDUE:
            left = seconds_of(leader.lease)
        return max(_SHORTEST_LEASE_LEFT, left)
