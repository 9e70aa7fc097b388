"""Which event keeps the report of a delay when the round ends."""

from __future__ import annotations

import pytest

from rdzv_core.events import NodeFailed, RoundDecided
from tests.engine.node.story_player import FailingRun

REPORT = "rank 1 on host-b has kept 1 rank waiting in backward for 90 s; it works in poll"
NEXT_ROUND = "a b: join", "wait 2"


@pytest.mark.parametrize(
    ("lines", "keeper"),
    [
        pytest.param(["a: crash Timeout", *NEXT_ROUND], NodeFailed, id="torch's timeout"),
        pytest.param(["a: count_on", "wait 20", "a: crash Timeout", *NEXT_ROUND], NodeFailed, id="and a slow exit"),
        pytest.param(["b: stop", "a: crash_for_good Timeout", "wait 60"], NodeFailed, id="and no restart left"),
        pytest.param(["ask_for_restart", *NEXT_ROUND], RoundDecided, id="rdzv restart"),
        pytest.param(["a b: count_on", "a: crash KeyError", *NEXT_ROUND], None, id="a crash after a long save"),
        pytest.param(["a b: count_on", "ask_for_restart", *NEXT_ROUND], None, id="a restart after a long save"),
        pytest.param(["b: stand poll 7", *NEXT_ROUND], None, id="a stall has its own report"),
    ],
)
def test_one_event_keeps_the_last_report_of_a_delay_that_has_not_ended(lines, keeper):
    run = FailingRun("ab")
    run.do("b: stand poll 7 works=1", "a: stand backward 8", "a: stand backward 8 seconds=90", *lines)
    assert run.cluster.register.round == 2 or run.cluster.register.closed

    with_delay = [event for event in run.nodes["a"].events if getattr(event, "delay", "")]
    assert [type(event) for event in with_delay] == ([keeper] if keeper else [])
    assert all(event.log_line.endswith(f". Before that, {REPORT}.") for event in with_delay)
