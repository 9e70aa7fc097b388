"""Lists the runs under a prefix, by the names of their keys."""

from __future__ import annotations

from .gateway import Gateway, Range, prefix_end
from .keys import RunKeys

KEYS_PER_REQUEST = 1000
"""Each entry of a history is a key, so the names of all keys may exceed ``read_timeout``, or the size of an answer."""


def find_runs(gateway: Gateway, keys: RunKeys, *, of_history: bool) -> tuple[str, ...]:
    """Return the sorted ids of the runs that have a history; without ``of_history``, of those with any other key."""
    run_ids: set[str] = set()
    start = keys.all_runs
    end = prefix_end(keys.all_runs)
    while True:
        page, _ = gateway.range("list the runs", Range(start, end, keys_only=True, limit=KEYS_PER_REQUEST))
        run_ids.update(keys.run_id_of(kv.key) for kv in page.kvs if keys.is_history(kv.key) == of_history)
        if len(page.kvs) < KEYS_PER_REQUEST:
            return tuple(sorted(run_ids))
        start = keys.after_kind_of(page.kvs[-1].key)  # more keys of that kind would only name the same run
