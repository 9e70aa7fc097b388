"""Makes what a node needs to open or reach rank 0's real TCPStore."""

from __future__ import annotations

from typing import Any

from rdzv_engine.machine.follow import Assignment
from rdzv_engine.runtime.bootstrap import TCPBootstrap
from tests.engine.runtime.handlers import RUN, SOON

HERE = "127.0.0.1"


def assignment(number: int, rank: int = 0, round_id: str = "") -> Assignment:
    return Assignment(life="life", round=number, round_id=round_id or f"id-{number}", rank=rank, member_count=2)


def tcp(run_id: str = RUN, local_addr: str = HERE, store: Any = None, ports: range | None = None) -> TCPBootstrap:
    return TCPBootstrap(run_id=run_id, local_addr=local_addr, timeout=SOON, store=store, ports=ports)
