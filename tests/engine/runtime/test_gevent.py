"""A program that gevent has patched meets, or is told why it cannot."""

from __future__ import annotations

import queue
import sys
from types import SimpleNamespace

import pytest
from rdzv_testing.memory import MemoryBackend, MemoryStore

from rdzv_core import DynamicRendezvousHandler, RendezvousError
from rdzv_core.hooks.background import Background


def make_handler(monkeypatch: pytest.MonkeyPatch, *patched: str) -> DynamicRendezvousHandler:
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched=patched.__contains__))
    return DynamicRendezvousHandler.from_backend("job", None, MemoryBackend(MemoryStore(), "job"), 2, 2, "127.0.0.1")


def test_peer_connections_are_disabled_under_gevent(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture):
    assert make_handler(monkeypatch)._runner._peers is not None
    assert make_handler(monkeypatch, "threading", "socket", "queue")._runner._peers is None
    assert "gevent has patched threading" in caplog.text


@pytest.mark.parametrize("module", ["socket", "queue"])
def test_gevent_patching_without_threading_is_rejected(monkeypatch: pytest.MonkeyPatch, module: str):
    with pytest.raises(RendezvousError, match="gevent has patched queue or socket, but not threading"):
        make_handler(monkeypatch, module)


def test_hooks_need_only_the_documented_members_of_a_queue(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("rdzv_core.hooks.background.queue", SimpleNamespace(Queue=lambda _: queue.SimpleQueue()))
    got: list[object] = []
    sink = Background(got.append)
    sink("event")
    assert (sink.drain(60), got) == (True, ["event"])
