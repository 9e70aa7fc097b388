"""The memory backend keeps every law: it is the reference that the others are compared with."""

import pytest
from rdzv_testing.conformance import Power, RegisterConformance
from rdzv_testing.memory import MemoryRegister, MemoryStore

from tests.testing.conformance.in_memory import MemoryBackDoor, MemoryConformance


class TestMemoryRegister(RegisterConformance):
    powers = frozenset(Power) - {Power.COUNT}
    connections = 0

    @pytest.fixture
    def store(self):
        return MemoryStore()

    @pytest.fixture
    def make_backend(self, store):
        return lambda run_id: MemoryRegister(store, run_id)

    @pytest.fixture
    def back_door(self, store):
        return MemoryBackDoor(store)


class TestMemoryBackend(MemoryConformance):
    pass
