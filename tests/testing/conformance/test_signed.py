"""A signed backend keeps every law of the one that it signs for."""

from __future__ import annotations

import pytest
from rdzv_testing.memory import MemoryBackend

from rdzv_engine.runtime.signed import SignedBackend
from rdzv_engine.wire import SIGNATURE_LENGTH
from tests.testing.conformance.in_memory import MemoryBackDoor, MemoryConformance


class SignedBackDoor(MemoryBackDoor):
    """Belongs to somebody who knows the key."""

    def read_register(self, run_id: str) -> bytes | None:
        stored = super().read_register(run_id)
        return None if stored is None else stored[SIGNATURE_LENGTH:]

    def write_register(self, run_id: str, state: bytes) -> None:
        signer = SignedBackend(MemoryBackend(self.store, run_id), run_id, "key")
        super().write_register(run_id, signer._sign("the register", state))


class TestSignedBackend(MemoryConformance):
    @pytest.fixture
    def make_backend(self, store):
        return lambda run_id: SignedBackend(MemoryBackend(store, run_id), run_id, "key")

    @pytest.fixture
    def back_door(self, store):
        return SignedBackDoor(store)
