"""What follows when a member cannot connect to rank 0 (rule 6)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import ip_address

from rdzv_engine.machine.record import Record

LONGEST_RETRY = 30.0
"""Seconds between two rounds that fail in this way."""


def unreachable(back_at_barrier: Sequence[Record]) -> str:
    """Say which of these members could not connect in their last round, and why; empty if all could."""
    failed = _failed(back_at_barrier)
    if not failed:
        return ""
    more = f" and {len(failed) - 1} more" if len(failed) > 1 else ""
    return no_connection(failed[0].addr + more, failed[0].report.unreachable)


def no_connection(hosts: str, error: str) -> str:
    """Say that these hosts could not connect."""
    return f"no connection to rank 0 from {hosts}: {error.rstrip('.')}"


def retry_pause(back_at_barrier: Sequence[Record]) -> float:
    """Seconds until the next round. The first retry is immediate: rank 0 may just have died."""
    attempts = max((record.report.attempts for record in _failed(back_at_barrier)), default=0)
    return min(2.0 ** min(attempts - 2, 10), LONGEST_RETRY) if attempts > 1 else 0.0


def _failed(back_at_barrier: Sequence[Record]) -> list[Record]:
    return [record for record in back_at_barrier if record.report.attempts and record.report.round == record.last_round]


def ip_versions(records: Iterable[Record]) -> frozenset[int]:
    """The IP versions of the nodes whose address is a number."""
    versions: set[int] = set()
    for record in records:
        with suppress(ValueError):
            versions.add(ip_address(record.addr).version)
    return frozenset(versions)
