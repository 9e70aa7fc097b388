"""Binds the register and the pages of a run to etcd's leases, and renews those.

The fence is a small key that is written together with the register, and has the same lease. So each keep-alive reads
that lease with the status.

No read here that needs a key's lease asks for ``keys_only``: etcd 3.7 then leaves the lease out.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from time import monotonic

from .gateway import (
    LONGEST_LEASE,
    Compare,
    Gateway,
    KeyValue,
    Op,
    Put,
    Range,
    RangeReply,
    Refusal,
    Txn,
    lowest_lease_id,
    seconds_of,
    whole_seconds,
)
from .keys import RunKeys

_KEEP_AT_FIRST = 900  # seconds that a register stays until a leader decides
_MARGIN = 1.25  # leases are this much longer than needed, so that not every keep-alive renews them
_MOST_STEPS = 60  # per transaction; etcd allows 128, including those of nested transactions
_MOST_BYTES = 1_000_000  # of values per transaction; etcd allows 1.5 MB in all


class Retention:
    """Decides how long the register and the pages of one run stay."""

    def __init__(self, gateway: Gateway, keys: RunKeys) -> None:
        self._gateway = gateway
        self._keys = keys
        self.seconds = _KEEP_AT_FIRST
        """The length of a new lease. The backend also uses it when it writes a new register."""
        self._renewed_at: dict[int, float] = {}  # by lease
        self._group_leases: dict[str, int] = {}  # the lease of only the latest group; saves reading its pages

    def publish(self, group: str, pages: Sequence[bytes], keep: float) -> None:
        """Store the pages that list a round's members, under the name ``group``, for ``keep`` seconds and a margin."""
        what = "publish pages"
        self.seconds = whole_seconds(keep * _MARGIN)
        lease = self._gateway.grant(what, self.seconds)
        for steps in self._batches_of_pages(group, pages, lease):
            self._gateway.txn(what, Txn([], then=steps))
        self._renewed_at[lease] = monotonic()
        self._group_leases = {group: lease}

    def _batches_of_pages(self, group: str, pages: Sequence[bytes], lease: int) -> Iterator[list[Op]]:
        """Yield the steps of one transaction after the other, each within etcd's limits.

        They write the pages that are missing, and bind those that exist to ``lease``.
        """
        batch: list[Op] = []
        size = 0
        for index, page in enumerate(pages):
            key = self._keys.page(group, index)
            is_missing = Compare(key, "CREATE", "EQUAL", 0)
            # A page whose lease is longer than ours keeps that lease. A longer lease always has a higher id.
            first_longer_id = lowest_lease_id(seconds_of(lease) + 1)
            is_lease_not_longer = Compare(key, "LEASE", "LESS", first_longer_id)
            rebind = Txn([is_lease_not_longer], then=[Put(key, value=None, lease=lease)])
            step = Txn([is_missing], then=[Put(key, bytes(page), lease)], otherwise=[rebind])

            is_full = len(batch) == _MOST_STEPS or size + len(page) > _MOST_BYTES
            if batch and is_full:
                yield batch
                batch = []
                size = 0
            batch.append(step)
            size += len(page)
        if batch:
            yield batch

    def keep(self, status: RangeReply, keep: float, group: str) -> None:
        """Renew the leases of register and pages if necessary, or replace them by longer ones."""
        self.seconds = whole_seconds(keep * _MARGIN)
        fence = status.find(self._keys.fence)
        try:
            if fence is not None:  # None while the run has no register
                self._keep_register(fence, keep)
            if group:  # empty if the caller has no pages to keep
                self._keep_pages(group, keep)
        except Refusal as refusal:
            if not refusal.is_full:  # "full": etcd's database has reached its quota
                raise
            # A full database grants no new lease. It still renews the present ones, even if those are too short.
            self._renew_present_leases(fence, group)

    def _keep_register(self, fence: KeyValue, keep: float) -> None:
        """Make the register stay for ``keep`` more seconds: renew its lease if necessary, or bind it to a new one."""
        # If we do not know the register's lease, another client has set it, and may have changed that of the pages too.
        if fence.lease not in self._renewed_at:
            self._group_leases = {}
        will_stay = self._renew_if_due(fence.lease, keep)
        if will_stay:
            return

        lease = self._gateway.grant("keep the register", self.seconds)
        self._rebind([self._keys.register, self._keys.fence], lease, guard=fence)
        self._renewed_at[lease] = monotonic()

    def _keep_pages(self, group: str, keep: float) -> None:
        """Make all pages of the group stay for ``keep`` more seconds."""
        known_lease = self._group_leases.get(group)
        if known_lease and self._renew_if_due(known_lease, keep):
            return

        # The pages' lease is unknown or too short, or has expired. Renew each page's lease where that is enough.
        found, _ = self._gateway.range("keep pages", Range.under(self._keys.group(group)))
        short_lived = []
        for page in found.kvs:
            will_stay = self._renew_if_due(page.lease, keep)
            if not will_stay:
                short_lived.append(page.key)

        if short_lived:
            lease = self._gateway.grant("keep pages", self.seconds)
            self._rebind(short_lived, lease)
            self._renewed_at[lease] = monotonic()
            self._group_leases = {group: lease}
        elif found.kvs:  # all pages stay long enough; remember their lease for the next call
            self._group_leases = {group: found.kvs[0].lease}

    def _renew_present_leases(self, fence: KeyValue | None, group: str) -> None:
        pages, _ = self._gateway.range("keep pages", Range.under(self._keys.group(group)))
        leases = {kv.lease for kv in (fence, *pages.kvs) if kv is not None}
        for lease in leases:
            self._gateway.keep_alive("keep the register", lease)

    def _renew_if_due(self, lease: int, keep: float) -> bool:
        """Renew the lease, unless it lasts for ``keep`` more seconds anyway. Return whether it now lasts that long.

        It does not if it has expired, or if its whole length is less than ``keep``.
        """
        # For so long after a renewal, the lease still has ``keep`` seconds left.
        spare_seconds = seconds_of(lease) - min(keep, LONGEST_LEASE)
        if spare_seconds < 0:
            return False

        now = monotonic()
        renewed_at = self._renewed_at.get(lease)
        is_recently_renewed = renewed_at is not None and now - renewed_at < spare_seconds
        if is_recently_renewed:
            return True

        self._forget_expired_leases(now)
        if not self._gateway.keep_alive("keep the register", lease):
            return False
        self._renewed_at[lease] = now
        return True

    def _forget_expired_leases(self, now: float) -> None:
        self._renewed_at = {lease: at for lease, at in self._renewed_at.items() if now - at < seconds_of(lease)}

    def _rebind(self, keys: Sequence[bytes], lease: int, guard: KeyValue | None = None) -> None:
        """Bind keys to another lease. With ``guard``, only if the lease of that key has not changed."""
        conditions = [] if guard is None else [Compare(guard.key, "LEASE", "EQUAL", guard.lease)]
        for first in range(0, len(keys), _MOST_STEPS):
            steps = [_rebind_if_present(key, lease) for key in keys[first : first + _MOST_STEPS]]
            reply = self._gateway.txn("set how long a run is kept", Txn(conditions, then=steps))
            if not reply.succeeded:
                return
            conditions = []  # the first transaction has changed the guard's lease itself

    def expire(self, seconds: int, status: RangeReply) -> None:
        """Let register and pages expire in ``seconds``, after a node has withdrawn."""
        what = "set how long a run is kept"

        # If a node that withdrew earlier has already bound the keys to a lease of this length, a renewal is enough.
        fence = status.find(self._keys.fence)
        if fence is not None and seconds_of(fence.lease) == seconds:
            is_renewed = self._gateway.keep_alive(what, fence.lease)
            if is_renewed:
                return

        pages, _ = self._gateway.range(what, Range.under(self._keys.pages, keys_only=True))
        keys = [kv.key for kv in pages.kvs]
        if fence is not None:
            keys = [self._keys.register, self._keys.fence, *keys]  # the register exists only together with its fence
        if keys:
            lease = self._gateway.grant(what, seconds)
            self._rebind(keys, lease, guard=fence)  # does nothing if another client has rebound the keys meanwhile


def _rebind_if_present(key: bytes, lease: int) -> Txn:
    """Return a step that changes only a key's lease. etcd would refuse the whole transaction for a missing key."""
    exists = Compare(key, "CREATE", "GREATER", 0)
    return Txn([exists], then=[Put(key, value=None, lease=lease)])
