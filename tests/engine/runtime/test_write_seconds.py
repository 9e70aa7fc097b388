"""A backend's ``write_seconds`` sets the default keep-alive interval, and a crowded job learns what to set."""

from __future__ import annotations

import logging
import math
import os
import re
from datetime import timedelta
from unittest.mock import Mock, create_autospec

import pytest
from rdzv_testing.memory import MemoryRegister, MemoryStore

from rdzv_core import (
    DynamicRendezvousHandler,
    RegisterCoordination,
    RendezvousBackend,
    RendezvousParameters,
    create_handler,
    open_handler,
)
from rdzv_core.kit.register_coordination.crowding import Load, declared_write_seconds
from rdzv_core.options import HANDLER_OPTIONS, read_options


def declaring(seconds) -> MemoryRegister:
    backend = MemoryRegister(MemoryStore(), "job")
    backend.write_seconds = seconds
    return backend


def parameters(nodes: int, **options) -> RendezvousParameters:
    return RendezvousParameters("memory", "", "job", 1, nodes, "127.0.0.1", **options)


def opened(backend, nodes: int, defaults=None, **options):
    return open_handler(parameters(nodes, **options), lambda _: (backend, None), defaults=defaults)


WAYS = {
    "open_handler": opened,
    "create_handler": lambda backend, nodes, **options: create_handler(None, backend, parameters(nodes, **options)),
    "from_backend": lambda backend, nodes, **options: DynamicRendezvousHandler.from_backend(
        "job", None, backend, 1, nodes, **options
    ),
    "with_options": lambda backend, nodes, **options: DynamicRendezvousHandler.with_options(
        read_options(HANDLER_OPTIONS, config=options, environ=os.environ), backend, "job", 1, nodes
    ),
    "an own adapter": lambda backend, nodes, **options: opened(RegisterCoordination(backend), nodes, **options),
}


@pytest.mark.parametrize("create", WAYS.values(), ids=WAYS)
@pytest.mark.parametrize(
    ("seconds", "nodes", "typed", "interval"),
    [
        (0, 1000, {}, 5),
        (0.1, 16, {}, 5),
        (0.1, 17, {}, 5.1),
        (0.1, 64, {}, 19.2),
        (1, 8, {}, 24),
        (1, 8, {"keep_alive_interval": 5}, 5),
        (1e9, 8, {"keep_alive_interval": 40}, 40),
    ],
)
def test_the_default_interval_follows_from_the_declared_time(create, seconds, nodes, typed, interval):
    handler = create(declaring(seconds), nodes, **typed)

    assert handler.settings.keep_alive_interval == timedelta(seconds=interval)
    assert handler.backend._deadline == pytest.approx(0.6 * interval)


@pytest.mark.parametrize("create", WAYS.values(), ids=WAYS)
@pytest.mark.parametrize(("typed", "delay"), [({}, 15), ({"keep_alive_interval": 40}, 120)])
def test_only_a_typed_interval_raises_scale_up_delay(create, typed, delay):
    assert create(declaring(1), 8, **typed).options["scale_up_delay"] == delay


@pytest.mark.parametrize("interval", [5.0, 7.0])
def test_a_default_of_the_creator_wins(interval):
    assert opened(declaring(1), 8, {"keep_alive_interval": interval}).options["keep_alive_interval"] == interval


def test_a_variable_wins(monkeypatch):
    monkeypatch.setenv("RDZV_KEEP_ALIVE_INTERVAL", "5")
    assert opened(declaring(1), 8).options["keep_alive_interval"] == 5


def test_other_options_keep_their_values():
    options = opened(declaring(1), 8, {"placement": "hint"}, scale_up_delay=1, join_timeout=50).options

    names = ("keep_alive_interval", "placement", "scale_up_delay", "leave_timeout")
    assert [options[name] for name in names] == [24, "hint", 1, 25]


def test_the_first_line_of_the_log_shows_the_interval(caplog):
    with caplog.at_level(logging.INFO, "rdzv_core"):
        opened(declaring(0.1), 64)
    assert caplog.messages[0].endswith("backend 'memory', keep_alive_interval=19.2 s (backend).")


@pytest.mark.parametrize("create", WAYS.values(), ids=WAYS)
@pytest.mark.parametrize("seconds", ["0.1", None, True, -0.1, math.nan, math.inf, timedelta(seconds=1), 1e9, 1e308])
def test_an_invalid_time_is_rejected(create, seconds):
    with pytest.raises(ValueError, match=r"The backend 'memory' declares write_seconds=.*(Expected|too long for 8 )"):
        create(declaring(seconds), 8)


class Forwarding:
    def __getattr__(self, name):
        return getattr(declaring(0.1), name)


@pytest.mark.parametrize(
    ("create", "seconds"),
    [
        (Mock, 0),
        (lambda: Mock(spec=RendezvousBackend), 0),
        (lambda: create_autospec(RendezvousBackend, instance=True), 0),
        (lambda: Mock(write_seconds=0.1), 0.1),
        (Forwarding, 0.1),
    ],
)
def test_an_attribute_that_a_mock_makes_up_declares_nothing(create, seconds):
    assert declared_write_seconds(create()) == seconds


@pytest.mark.parametrize(
    ("load", "remedy"),
    [
        ({"nodes": 16, "measured": 0.1}, ""),
        ({"nodes": 64, "measured": 0.1}, "64 nodes need keep_alive_interval=20s.* declare write_seconds=0.1.$"),
        ({"nodes": 64, "measured": 0.1, "interval": 20}, ""),
        ({"nodes": 64, "measured": 0.12, "interval": 19.2, "declared": 0.1}, ""),
        ({"nodes": 64, "measured": 0.2, "interval": 19.2, "declared": 0.1}, "=39s.*=0.2 instead of 0.1.$"),
        ({"nodes": 8, "measured": 0.05, "is_throttled": True}, "one write a second, 8 nodes need .*=24s"),
        ({"nodes": 8, "measured": 0.05, "is_throttled": True, "interval": 24, "declared": 1}, ""),
        ({"nodes": 1, "measured": 0.05, "is_throttled": True}, ""),
    ],
)
def test_a_job_and_the_doctor_give_the_same_remedy(load, remedy):
    load = Load(**{"interval": 5, "declared": 0} | load)

    finding = load.judge()

    assert finding.level == ("warning" if remedy else "ok")
    assert re.search(remedy, finding.advice)
    assert load.advise() == finding.advice or not remedy
    assert "keep_alive_interval=" in load.advise()
