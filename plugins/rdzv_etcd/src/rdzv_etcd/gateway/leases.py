"""The ids of our leases. Each contains the length of its lease, so a key shows how long it is kept."""

from __future__ import annotations

import math
import secrets

LONGEST_LEASE = 2**23 - 1
"""Seconds, some 97 days. The id of a lease has no room for a longer one."""

_LEASE_BITS = 40  # random bits of a lease id; the bits above them are the lease's length


def lowest_lease_id(seconds: int) -> int:
    """The ids of all shorter leases are below this one."""
    return seconds << _LEASE_BITS


def new_lease_id(seconds: int) -> int:
    """Choose the id of a new lease."""
    random_part = max(1, secrets.randbits(_LEASE_BITS))  # the id 0 means no lease
    return lowest_lease_id(seconds) | random_part


def seconds_of(lease: int) -> int:
    """The length of the lease with this id; 0 for no lease."""
    return lease >> _LEASE_BITS


def whole_seconds(seconds: float) -> int:
    """Round up to the length of a lease."""
    return min(max(1, math.ceil(seconds)), LONGEST_LEASE)
