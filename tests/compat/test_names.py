"""The forwards of ``rdzv_core._old``."""

from __future__ import annotations

import dataclasses
import subprocess
import sys
from importlib import import_module

import pytest
from rdzv_testing.memory import MemoryBackend, MemoryStore

from rdzv_core import CoordinationBackend, KeepAliveAnswer, Pulse
from rdzv_core._old import FORWARDS, MOVED
from rdzv_core._old.names import upgrade_register


def test_an_answer_takes_and_shows_its_lease_under_both_names():
    answer = Pulse(known=True, leads=True, lease_left=2.0, token=None)
    assert answer == KeepAliveAnswer(known=True, leads=True, lease_remaining=2.0, token=None)
    assert dataclasses.replace(answer, lease_left=1.0).lease_left == 1.0


@pytest.mark.parametrize("defined", ["pulse", "keep_alive"])
@pytest.mark.parametrize("called", ["pulse", "keep_alive"])
@pytest.mark.parametrize("in_mixin", [False, True])
def test_an_override_under_either_name_is_called_under_both(defined, called, in_mixin):
    calls = []

    def override(self, *args):
        calls.append(args)
        return getattr(MemoryBackend, defined)(self, *args)

    body = {defined: override}
    kind = (
        type("Own", (type("Mixin", (), body), MemoryBackend), {}) if in_mixin else type("Own", (MemoryBackend,), body)
    )
    backend = kind(MemoryStore(), "job")
    backend.announce("node", 1, b"", 600.0)
    assert getattr(backend, called)("node", 1, 600.0).known
    assert calls == [("node", 1, 600.0)]


def test_a_backend_without_either_name_is_asked_for_the_new_one():
    assert type("Own", (CoordinationBackend,), {}).__abstractmethods__ & {"keep_alive", "pulse"} == {"keep_alive"}


def test_only_the_keys_of_an_old_register_are_renamed():
    assert upgrade_register(rb'{"id":"beat","beat":"\"said\":"}') == rb'{"id":"beat","renewed":"\"said\":"}'


def test_the_old_testing_package_says_what_to_install():
    program = "import sys; sys.modules['rdzv_testing'] = None; import rdzv_core.testing.memory"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=100)
    assert "install rdzv-core with the extra 'testing'" in done.stderr


@pytest.mark.needs_torch
def test_an_earlier_import_path_gives_the_present_module():
    for old, new in MOVED.items():
        assert (import_module(f"rdzv_core.{old}") is import_module(new)) == (old not in FORWARDS)


IN_THREADS = """
import sys, threading, rdzv_core
from concurrent.futures import ThreadPoolExecutor

def run(together):
    together.wait()
    exec(sys.argv[1], {})

sys.setswitchinterval(1e-6)
list(ThreadPoolExecutor(8).map(run, [threading.Barrier(8)] * 8))
"""


@pytest.mark.parametrize(
    "statement",
    [
        "from rdzv_core.tls import client_context",
        "from rdzv_core.tls import *; client_context",
        "from rdzv_core.runtime.register_coordination import RegisterCoordination",
    ],
)
def test_several_threads_can_import_an_earlier_path_at_once(statement):
    subprocess.run([sys.executable, "-c", IN_THREADS, statement], check=True, timeout=100)
