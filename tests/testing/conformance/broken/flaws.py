"""Lists the backends that are broken on purpose, each with the law that must catch it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from rdzv_testing.memory import MemoryBackend, MemoryStore


@dataclass(frozen=True, kw_only=True)
class Flaw:
    backend: type[MemoryBackend]
    law: str


FLAWS: dict[str, Flaw] = {}

TOO_LONG = 1.5
"""Seconds; more than the laws in test_broken.py allow for noticing anything."""


def breaks[Flawed: type](law: str) -> Callable[[Flawed], Flawed]:
    """List a backend with the law that must catch it."""

    def register(backend: Flawed) -> Flawed:
        FLAWS[backend.__name__] = Flaw(backend=backend, law=law)
        return backend

    return register


class FlawBackDoor:
    """The back door of a memory store."""

    def __init__(self, store: MemoryStore) -> None:
        self.read_register = store.peek
        self.write_register = store.poke
        self.wipe = store.wipe
        self.cut = self.silence = store.cut
        self.mend = store.mend
        self.lose_next_answer = store.lose_answers
        self.most_connections = lambda: getattr(store, "connections", 0)
        self.traffic = lambda: getattr(store, "traffic", 0)
        self.forget_connections = lambda: setattr(store, "has_forgotten", True)
        self.slow_down = lambda: setattr(store, "is_slow", True)
        self.connections_made = self.most_connections
        self._store = store
        self._saved: Any = None

    def snapshot(self) -> None:
        self._saved = self._store.snapshot()

    def roll_back(self) -> None:
        self._store.restore(self._saved)
