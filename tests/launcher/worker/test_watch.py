"""The thread that takes samples in a worker."""

from __future__ import annotations

import mmap
import os
import subprocess
import sys
from contextlib import ExitStack, closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from rdzv_testing.suite import eventually

from rdzv_core.text import mask_secrets
from rdzv_launcher.worker import collectives, watch
from rdzv_launcher.worker.samples import LauncherSamples, Request, Samples


def fail(*_: object) -> None:
    raise KeyError("another name")


@pytest.fixture
def at_exit(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(collectives, "read_counters", lambda: [collectives.Counter("0", "gloo", 5)])
    monkeypatch.setattr(collectives, "read_statuses", lambda _: [])
    monkeypatch.setattr(watch, "INTERVAL", 0.001)
    with ExitStack() as stack:
        monkeypatch.setattr(watch, "atexit", SimpleNamespace(register=stack.callback))
        yield stack


def await_sample(samples: Samples, *, is_readable: bool):
    what = f"a sample with {is_readable=}"
    return eventually(what, lambda: samples.read(0), until=lambda last: last.is_readable == is_readable, within=60)


@pytest.mark.usefixtures("at_exit")
@pytest.mark.parametrize(
    ("module", "name"), [(watch, "MainThreadProbe"), (collectives, "read_counters"), (collectives, "read_statuses")]
)
def test_collective_counts_are_unknown_until_a_sampling_error_clears(module, name):
    """The last good sample would grow old, and the launcher would take that for a hang."""
    samples = Samples(mmap.mmap(-1, 2**17))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, name, fail)
        watch.start(samples, 0, on_join=lambda: None)
        sample = await_sample(samples, is_readable=False)
        assert (sample.pid, sample.begun, sample.pending) == (os.getpid(), {}, [])
        assert sample.error == "KeyError('another name')"
    sample = await_sample(samples, is_readable=True)
    assert (sample.begun, sample.error) == ({"0g": 5}, "")


def test_an_error_in_the_last_sample_ends_the_thread(at_exit, monkeypatch):
    """It would delay the worker's exit, and might then abort it."""
    monkeypatch.setattr(watch, "INTERVAL", 1000)
    samples = Samples(mmap.mmap(-1, 2**17))
    thread = watch._Watch(samples, 0, on_join=lambda: None)
    await_sample(samples, is_readable=True)
    monkeypatch.setattr(collectives, "read_counters", fail)
    at_exit.pop_all()
    thread._may_end.release()
    assert thread._has_ended.acquire(timeout=60)


STARTS_INSIDE_AN_IMPORT = """
import sys
from rdzv_launcher.worker.samples import find_samples

def start(event, arguments):
    if event == "import" and arguments[:2] == ("_ctypes", None):
        from rdzv_launcher.worker import watch
        watch.start(find_samples(), 0, lambda: None)
        input()

sys.addaudithook(start)
import ctypes
sys.stdin.read()
"""


def test_the_thread_may_start_while_a_module_that_it_needs_is_half_imported(monkeypatch):
    """A standby becomes the worker between any two imports, and ctypes is among torch's first."""
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    with (
        closing(LauncherSamples("job", 1, Request(1.0, os.getpid(), False))) as samples,
        subprocess.Popen([sys.executable, "-c", STARTS_INSIDE_AN_IMPORT], stdin=subprocess.PIPE, bufsize=0) as worker,
    ):
        await_sample(samples, is_readable=False)
        worker.stdin.write(b"\n")
        assert await_sample(samples, is_readable=True).pid == worker.pid


@pytest.mark.usefixtures("at_exit")
@pytest.mark.parametrize("length", [170, 100_000])
def test_secret_in_a_long_sampling_error_is_still_masked(length, monkeypatch):
    """A part of a token no longer looks like one."""
    error = KeyError(f"{'.' * length} hf_{'s3cret' * 6}")
    monkeypatch.setattr(collectives, "read_counters", Mock(side_effect=error))
    samples = Samples(mmap.mmap(-1, 2**17))
    watch.start(samples, 0, on_join=lambda: None)
    shown = mask_secrets(await_sample(samples, is_readable=False).error)
    assert shown.startswith("KeyError")
    assert "s3cret" not in shown
