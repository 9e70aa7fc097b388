"""A bare register lifted to level 2 keeps the laws of level 2."""

import msgspec
import pytest
from rdzv_testing.memory import MemoryRegister, MemoryStore

from rdzv_core.kit.register_coordination import RegisterCoordination
from rdzv_core.kit.register_coordination.value import EMPTY, Register, decode, encode
from tests.testing.conformance.in_memory import MemoryBackDoor, MemoryConformance


class AdapterBackDoor(MemoryBackDoor):
    """Reads and edits the one value in the store, as another client with its own hands would."""

    def __init__(self, store: MemoryStore) -> None:
        super().__init__(store)
        self.strange_writes = 0

    def read_register(self, run_id: str) -> bytes | None:
        stored = self.store.peek(run_id)
        register = None if stored is None else decode(stored).register
        return None if register is None else register.state

    def write_register(self, run_id: str, state: bytes) -> None:
        stored = self.store.peek(run_id)
        value = EMPTY if stored is None else decode(stored)
        self.strange_writes += 1
        register = Register(state=state, token=f"strange-{self.strange_writes}")
        self.store.poke(run_id, encode(msgspec.structs.replace(value, register=register)))


class TestRegisterCoordination(MemoryConformance):
    late_notice = None  # nothing expires in a bare register: each client must watch a record for a TTL

    @pytest.fixture
    def make_backend(self, store):
        return lambda run_id: RegisterCoordination(MemoryRegister(store, run_id), run_id=run_id)

    @pytest.fixture
    def back_door(self, store):
        return AdapterBackDoor(store)
