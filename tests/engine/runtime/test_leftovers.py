"""Which other launcher of a run looks like one that is left from an earlier attempt."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

from rdzv_engine.machine.state.record import NODE_RANK_ATTRIBUTE, Record
from rdzv_engine.machine.state.report import Notice, Report
from rdzv_engine.runtime.leftovers import find_leftover

NO_PROCESS = 2**22 + 1
OWN = Record(
    node_id="new",
    seq=1,
    addr="a",
    pid=os.getpid(),
    local_id=0,
    min_nodes=2,
    max_nodes=2,
    attrs={NODE_RANK_ATTRIBUTE: "0"},
)
OTHER = replace(OWN, node_id="old", pid=os.getppid())


@pytest.mark.parametrize(
    ("changes", "is_leftover"),
    [
        pytest.param({}, True, id="the same host and rank"),
        pytest.param({"attrs": {}, "rank_hint": 0}, False, id="a hint is no typed rank"),
        pytest.param({"attrs": {NODE_RANK_ATTRIBUTE: "1"}}, False, id="several launchers with their own ranks"),
        pytest.param({"attrs": {}}, False, id="no typed rank"),
        pytest.param({"addr": "b"}, False, id="all nodes have rank 0"),
        pytest.param({"pid": NO_PROCESS}, False, id="it was killed"),
        pytest.param({"report": Report(notice=Notice(seconds=30, reason="SIGTERM"))}, False, id="it still saves"),
        pytest.param({"is_done": True}, False, id="it has finished"),
    ],
)
def test_find_leftover_recognizes_a_launcher_from_an_earlier_attempt(changes, is_leftover):
    other = replace(OTHER, **changes)
    assert find_leftover(OWN, [other, OWN]) == (other if is_leftover else None)


def test_launcher_that_joined_later_is_not_a_leftover():
    assert find_leftover(OWN, [OWN, OTHER]) is None
