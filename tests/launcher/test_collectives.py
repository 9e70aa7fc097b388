"""Which groups have a pending collective, from the counters and statuses that torch would give. No GPU is needed."""

from __future__ import annotations

import json
import sys
from types import SimpleNamespace

import pytest

from rdzv_core.worker import collectives
from rdzv_core.worker.collectives import Counter, Status, find_pending

COUNTERS = [Counter("0", "nccl", 7), Counter("1", "nccl", 3), Counter("0", "gloo", 7), Counter("2", "gloo", 5)]
ENTRIES = [{"process_group": ["0", ""], "retired": True}, {"process_group": ["2", ""], "retired": False}]


@pytest.fixture(autouse=True)
def recorders(monkeypatch: pytest.MonkeyPatch) -> None:
    dumps = {
        collectives.DUMP: lambda *_: json.dumps({"entries": ENTRIES}),
        collectives.DUMP_NCCL: lambda *_: pytest.fail("the entries of NCCL's recorder would ask the GPU"),
    }
    monkeypatch.setitem(sys.modules, collectives.NATIVE_MODULE, SimpleNamespace(**dumps))


@pytest.mark.parametrize(
    ("statuses", "roughly", "exactly"),
    [
        pytest.param([], "", "", id="no status"),
        pytest.param([("nccl", 7, 7), ("nccl", 3, 3), ("gloo", 5, 5)], "", "", id="all are complete"),
        pytest.param([("nccl", 7, 6), ("nccl", 3, 3)], "0n", "0n", id="the number names the group of NCCL"),
        pytest.param([("nccl", 7, 7), ("nccl", 3, -1)], "1n", "1n", id="none of a group is complete yet"),
        pytest.param([("nccl", 7, 6), ("nccl", 3, 2)], "0n 1n", "0n 1n", id="two groups wait"),
        pytest.param([("nccl", 9, 8)], "0n 1n", "0n 1n", id="an unknown number may be of any group"),
        pytest.param([("gloo", 5, 4), ("nccl", 7, 7)], "0g 2g", "2g", id="the entries name the group of gloo"),
        pytest.param([("gloo", 3, 2), ("nccl", 7, 6)], "0g 2g 0n", "2g 0n", id="each backend has its own numbers"),
    ],
)
def test_pending_groups(statuses: list[tuple[str, int, int]], roughly: str, exactly: str):
    for is_exact, expected in ((False, roughly), (True, exactly)):
        pending = find_pending(COUNTERS, [Status(*status) for status in statuses], exactly=is_exact)
        assert [counter.name for counter in pending] == expected.split()
