"""Makes the records of members that report on their workers."""

from __future__ import annotations

from rdzv_engine.machine.state.record import Record
from rdzv_engine.machine.state.report import Report


def members(reports) -> list[Record]:
    """The hosts h0, h1 and so on. They have ended in this order."""
    same = {"seq": 1, "pid": 1, "local_id": 0, "min_nodes": 1, "max_nodes": 9}
    return [
        Record(node_id=f"n{n}", addr=f"h{n}", report=Report(round=1, round_seconds=10.0 * n, **report), **same)
        for n, report in enumerate(reports)
    ]
