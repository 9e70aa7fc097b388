"""The thread that takes samples in a worker."""

from __future__ import annotations

import mmap
import os
from types import SimpleNamespace

import pytest
from rdzv_testing.suite import eventually

from rdzv_launcher.worker import collectives, watch
from rdzv_launcher.worker.samples import Samples


def test_a_sampler_that_has_crashed_says_that_its_counts_are_unknown(monkeypatch: pytest.MonkeyPatch):
    """Its last good sample would grow old, and the launcher would take that for a hang."""

    def read_statuses(_: object) -> None:
        raise KeyError("another torch has other names")

    monkeypatch.setattr(collectives, "read_counters", lambda: [collectives.Counter("0", "gloo", 5)])
    monkeypatch.setattr(collectives, "read_statuses", read_statuses)  # the second sample is the first to call it
    monkeypatch.setattr(watch, "INTERVAL", 0.001)
    monkeypatch.setattr(watch, "atexit", SimpleNamespace(register=lambda _: None))
    samples = Samples(mmap.mmap(-1, 2**17))

    watch.start(samples, 0, on_join=lambda: None)

    eventually("an unreadable sample", lambda: (last := samples.read(0)) and not last.is_readable, within=20)
    sample = samples.read(0)
    assert sample is not None
    assert (sample.pid, sample.begun, sample.pending) == (os.getpid(), {}, [])
