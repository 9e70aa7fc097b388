"""Counts the requests of the etcd v2 backend, beside the fewest that one built on ``KeyValueBackend`` would send.

Run it with ``python -m benchmarks.stores.etcd_v2_calls``. Decision 0025 rests on it.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping
from contextlib import closing
from unittest.mock import patch

from rdzv_etcd import EtcdRendezvousBackend, EtcdServer

from rdzv_core import KeyValueBackend
from rdzv_core.backend import CoordinationBackend

TTL = 600.0
STEPS: dict[str, Callable[[CoordinationBackend], object]] = {
    "the leader announces itself": lambda backend: backend.announce("leader", 1, b"", TTL),
    "a member announces itself": lambda backend: backend.announce("member", 1, b"", TTL),
    "the first write of the register": lambda backend: backend.set_state(b"state"),
    "a keep-alive of the leader": lambda backend: backend.keep_alive("leader", 1, TTL),
    "a keep-alive of a member": lambda backend: backend.keep_alive("member", 1, TTL),
    "a member withdraws": lambda backend: backend.withdraw("member", 2, TTL),
}
Stored = tuple[bytes | None, int]


class Counting(KeyValueBackend):
    """Keeps its values in memory. Each call stands for one request."""

    name = "counting"

    def __init__(self) -> None:
        super().__init__("run")
        self.values: dict[str, Stored] = {}
        self.calls = 0

    def read_value(self, key: str) -> Stored:
        """Count a read."""
        self.calls += 1
        return self.values.get(key, (None, 0))

    def write_value(self, key: str, value: bytes, ttl: float, version: int) -> int:
        """Count a write."""
        self.calls += 1
        self.values[key] = value, self.calls
        return self.calls

    def watch_values(self, prefix: str, is_news: object, timeout: float) -> Mapping[str, Stored]:
        """Count the read of a directory."""
        self.calls += 1
        return {key: stored for key, stored in self.values.items() if key.startswith(prefix)}

    def delete_values(self) -> None:
        """Delete all values."""
        self.values.clear()

    def close(self) -> None:
        """There is no connection."""


def main() -> None:
    """Print the table."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    print("| requests for | etcd-v2 | on `KeyValueBackend` |\n|---|---|---|")
    with EtcdServer() as server:
        client, generic = server.get_client(), Counting()
        with closing(EtcdRendezvousBackend(client, "run")) as own:
            for name, step in STEPS.items():
                before = generic.calls
                step(generic)
                with patch.object(client, "api_execute", wraps=client.api_execute) as requests:
                    step(own)
                print(f"| {name} | {requests.call_count} | {generic.calls - before} |")


if __name__ == "__main__":
    main()
