"""Three members are enough: whole handlers meet over a bare register."""

from __future__ import annotations

from typing import Any

from rdzv_testing.conformance import Waiting, eventually
from rdzv_testing.memory import MemoryRegister, MemoryStore

from rdzv_engine.machine.state.register import Bootstrap
from rdzv_engine.runtime.handler import DynamicRendezvousHandler

NODES = 4


class NoStores:
    """Stands in for rank 0's TCPStore, which is not what this is about."""

    def host(self, assignment: Any) -> Bootstrap:
        return Bootstrap(addr="127.0.0.1", port=1)

    def connect(self, assignment: Any, address: Bootstrap) -> object:
        return (address.addr, address.port)

    def close(self) -> None:
        pass


def test_handlers_rendezvous_and_close_over_a_register_only_backend():
    """A round completes with ranks that are exactly 0 to n-1; who closes it closes it for all."""
    store = MemoryStore()
    registers = [MemoryRegister(store, "job-7") for _ in range(NODES)]
    handlers = [
        DynamicRendezvousHandler.from_backend(
            "job-7", None, register, NODES, NODES, "127.0.0.1", keep_alive_interval=60.0, stores=NoStores()
        )
        for register in registers
    ]

    try:
        joining = [Waiting(handler.next_rendezvous) for handler in handlers]
        infos = [waiting.result(within=20.0) for waiting in joining]

        assert sorted(info.rank for info in infos) == list(range(NODES))
        assert {info.world_size for info in infos} == {NODES}
        assert [handler.num_nodes_waiting() for handler in handlers] == [0] * NODES
        assert sum(register.writes for register in registers) <= 10 * NODES

        handlers[0].set_closed()
        for handler in handlers:
            eventually("everybody sees it closed", handler.is_closed, within=20.0)
    finally:
        for handler in handlers:
            handler.shutdown()
