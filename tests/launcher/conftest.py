from __future__ import annotations

import signal
import threading
from collections.abc import Iterator

import pytest
from rdzv_testing.suite import eventually

from tests.launcher.parts import SIGNALS, Told
from tests.runtime.party import SOON, Party


@pytest.fixture
def no_thread_stays() -> Iterator[None]:
    before = set(threading.enumerate())
    yield
    eventually(
        "only the threads that were there before",
        lambda: not [t for t in set(threading.enumerate()) - before if t.name.startswith("rdzv-")],
        within=SOON,
    )


@pytest.fixture
def party() -> Iterator[Party]:
    party = Party()
    yield party
    party.end()


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> Iterator[Told]:
    monkeypatch.delenv("TORCHELASTIC_SIGNALS_TO_HANDLE", raising=False)
    before = {number: signal.getsignal(number) for number in SIGNALS}
    for number in SIGNALS:
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    yield Told()
    for number, handler in before.items():
        signal.signal(number, handler)
