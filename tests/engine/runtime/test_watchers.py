"""What the threads that block at the store do when a wait brings no change."""

from __future__ import annotations

import time
from contextlib import closing
from itertools import pairwise
from queue import SimpleQueue
from unittest.mock import Mock

import pytest
from rdzv_testing.suite import eventually

from rdzv_core.errors import RendezvousConnectionError
from rdzv_engine.node.base.orders import Nudge, WatchRoster
from rdzv_engine.runtime.watchers import Watchers
from tests.engine.runtime.handlers import SOON


def test_the_session_is_nudged_when_the_backend_ends_a_wait_early():
    """Otherwise it would notice a lost register, or that the leader has left, only at its next keep-alive."""
    messages = SimpleQueue()
    with closing(Watchers(Mock(wait_state=lambda *_: None), messages.put)) as watchers:
        watchers.watch_register()
        assert messages.get(timeout=SOON) == Nudge()


@pytest.mark.parametrize("watched", ["register", "roster"])
def test_a_watcher_pauses_after_each_error(monkeypatch, watched: str):
    monkeypatch.setattr("rdzv_engine.runtime.watchers.RETRY_SECONDS", 0.1)
    asked_at = []

    def fail(*_: object) -> None:
        asked_at.append(time.monotonic())
        raise RendezvousConnectionError("The store is away.")

    with closing(Watchers(Mock(wait_state=fail, roster=fail), Mock())) as watchers:
        if watched == "register":
            watchers.watch_register()
        else:
            watchers.watch_roster(WatchRoster(on=True, roster=None))
        eventually("it has tried three times", lambda: len(asked_at) >= 3, within=SOON)
    assert min(later - earlier for earlier, later in pairwise(asked_at[:3])) > 0.05
