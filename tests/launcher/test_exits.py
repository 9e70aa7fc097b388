"""When a worker has failed although it lives."""

from __future__ import annotations

import pytest

from rdzv_launcher.rules.exits import hangs_at_exit, may_hang_at_exit
from rdzv_launcher.rules.signs import Signs


@pytest.mark.parametrize(
    ("signs", "fails_at"),
    [
        pytest.param(Signs(raised=100), 103, id="an uncaught exception"),
        pytest.param(Signs(raised=100, woke=150, blocked_on="child"), 103, id="whatever its thread does then"),
        pytest.param(Signs(raised=100, paused_until=900), 103, id="it ends a pause"),
        pytest.param(Signs(raised=100, saving=150), 153, id="it saves after it"),
        pytest.param(Signs(raised=100, saving=900), 403, id="it saves for ever"),
        pytest.param(Signs(recorded=100), 160, id="an error file"),
        pytest.param(Signs(recorded=100, blocked_on="lock"), 110, id="and a wait for a lock"),
        pytest.param(Signs(recorded=100, woke=110, blocked_on="lock"), 120, id="after a short clean-up"),
        pytest.param(Signs(recorded=100, stepped=130), 190, id="another thread reports steps"),
        pytest.param(Signs(recorded=100, saving=130), 190, id="another thread saves"),
        pytest.param(Signs(recorded=100, paused_until=600), 660, id="a pause"),
    ],
)
def test_when_a_worker_has_failed(signs: Signs, fails_at: float):
    assert may_hang_at_exit(signs)
    assert [hangs_at_exit(signs, now) for now in (fails_at - 0.1, fails_at)] == [False, True]


@pytest.mark.parametrize(
    ("signs", "is_watched"),
    [
        pytest.param(Signs(blocked_on="lock"), False, id="no error"),
        pytest.param(Signs(recorded=100, woke=110.1, blocked_on="lock"), False, id="it has gone on"),
        pytest.param(Signs(recorded=100, blocked_on="child"), True, id="it waits for a child"),
    ],
)
def test_these_never_fail(signs: Signs, is_watched: bool):
    assert not hangs_at_exit(signs, 1e9)
    assert may_hang_at_exit(signs) == is_watched
