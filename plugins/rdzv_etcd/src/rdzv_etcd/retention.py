"""Binds the register and the pages of a run to leases, and renews those.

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
_STEPS = 60  # per transaction; etcd allows 128, including those of nested transactions
_BYTES = 1_000_000  # of values per transaction; etcd allows 1.5 MB in all


class Retention:
    """Decides how long the register and the pages of one run stay."""

    def __init__(self, gateway: Gateway, keys: RunKeys) -> None:
        self._gateway = gateway
        self._keys = keys
        self.seconds = _KEEP_AT_FIRST
        """The length of a new lease."""
        self._kept: dict[int, float] = {}
        self._group_leases: dict[str, int] = {}

    def publish(self, group: str, pages: Sequence[bytes], keep: float) -> None:
        """Store the pages of ``group``."""
        what = "publish pages"
        self.seconds = whole_seconds(keep * _MARGIN)
        lease = self._gateway.grant(what, self.seconds)
        for steps in self._in_portions(group, pages, lease):
            self._gateway.txn(what, Txn([], then=steps))
        self._kept[lease] = monotonic()
        self._group_leases = {group: lease}

    def _in_portions(self, group: str, pages: Sequence[bytes], lease: int) -> Iterator[list[Op]]:
        """Yield transactions that write the missing pages and renew the others, each within etcd's limits."""
        portion: list[Op] = []
        size = 0
        for index, page in enumerate(pages):
            key = self._keys.page(group, index)
            shorter = Compare(key, "LEASE", "LESS", lowest_lease_id(seconds_of(lease) + 1))
            renew = Txn([shorter], then=[Put(key, None, lease)])
            step = Txn([Compare(key, "CREATE", "EQUAL", 0)], then=[Put(key, bytes(page), lease)], otherwise=[renew])
            if portion and (len(portion) == _STEPS or size + len(page) > _BYTES):
                yield portion
                portion, size = [], 0
            portion.append(step)
            size += len(page)
        if portion:
            yield portion

    def keep(self, signs: RangeReply, keep: float, group: str) -> None:
        """Renew the leases of register and pages if necessary, or replace them by longer ones."""
        try:
            self._extend(signs, keep, group)
        except Refusal as refusal:
            if not refusal.is_full:
                raise
            prefix = self._keys.group(group)  # a full database grants no lease, but renews the short ones
            pages, _ = self._gateway.range("keep pages", Range.under(prefix))
            for lease in {kv.lease for kv in (signs.find(self._keys.fence), *pages.kvs) if kv is not None}:
                self._gateway.keep_alive("keep the register", lease)

    def _extend(self, signs: RangeReply, keep: float, group: str) -> None:
        self.seconds = whole_seconds(keep * _MARGIN)
        fence = signs.find(self._keys.fence)
        if fence is not None:
            if fence.lease not in self._kept:
                self._group_leases = {}  # another client has changed the leases of the run, and of its pages
            if not self._lasts(fence.lease, keep):
                lease = self._gateway.grant("keep the register", self.seconds)
                self._rebind([self._keys.register, self._keys.fence], lease, guard=fence)
                self._kept[lease] = monotonic()
        known = self._group_leases.get(group, 0)
        if not group or (known and self._lasts(known, keep)):
            return
        prefix = self._keys.group(group)
        found, _ = self._gateway.range("keep pages", Range.under(prefix))
        short = [kv.key for kv in found.kvs if not self._lasts(kv.lease, keep)]
        if short:
            lease = self._gateway.grant("keep pages", self.seconds)
            self._rebind(short, lease)
            self._kept[lease] = monotonic()
            self._group_leases = {group: lease}
        elif found.kvs:
            self._group_leases = {group: found.kvs[0].lease}

    def _lasts(self, lease: int, keep: float) -> bool:
        """Whether keys with this lease stay for ``keep`` seconds. Renews the lease if necessary."""
        spare = seconds_of(lease) - min(keep, LONGEST_LEASE)
        if spare < 0:
            return False
        now = monotonic()
        last = self._kept.get(lease)
        if last is not None and now - last < spare:
            return True
        self._kept = {known: at for known, at in self._kept.items() if now - at < seconds_of(known)}
        if not self._gateway.keep_alive("keep the register", lease):
            return False
        self._kept[lease] = now
        return True

    def _rebind(self, keys: Sequence[bytes], lease: int, guard: KeyValue | None = None) -> None:
        """Bind keys to another lease. With ``guard``, only if the lease of that key has not changed."""
        for first in range(0, len(keys), _STEPS):
            steps = [
                Txn([Compare(key, "CREATE", "GREATER", 0)], then=[Put(key, None, lease)])
                for key in keys[first : first + _STEPS]
            ]
            compare = [] if guard is None or first else [Compare(guard.key, "LEASE", "EQUAL", guard.lease)]
            if not self._gateway.txn("set how long a run is kept", Txn(compare, then=steps)).succeeded:
                return

    def expire(self, seconds: int, signs: RangeReply) -> None:
        """Let register and pages expire in ``seconds``. The first node binds a new lease; the others renew it."""
        what = "set how long a run is kept"
        fence = signs.find(self._keys.fence)
        if fence is not None and seconds_of(fence.lease) == seconds and self._gateway.keep_alive(what, fence.lease):
            return
        pages = Range.under(self._keys.pages, keys_only=True)
        found, _ = self._gateway.range(what, pages)
        keys = [kv.key for kv in found.kvs]
        if fence is not None:
            keys = [self._keys.register, self._keys.fence, *keys]
        if keys:
            self._rebind(keys, self._gateway.grant(what, seconds), guard=fence)
