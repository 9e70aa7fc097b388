from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from rdzv_testing.suite import eventually

from rdzv_launcher.proc import processes, stacks
from rdzv_launcher.proc.orphans import Orphans
from rdzv_launcher.sampling.memory import SharedMemory
from tests.engine.runtime.handlers import SOON, HandlerCluster
from tests.launcher.parts import SIGNALS, LeaveRecorder
from tests.launcher.scenes import OPTIONS
from tests.launcher.scripted import ScriptedProcess, await_state


@pytest.fixture(autouse=True)
def _no_variable_stays() -> Iterator[None]:
    """A launcher sets variables for its workers, such as ``RDZV_ROUND``. The jobs of later tests would inherit them."""
    with mock.patch.dict(os.environ):
        yield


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
def cluster() -> Iterator[HandlerCluster]:
    cluster = HandlerCluster()
    yield cluster
    cluster.end()


@pytest.fixture
def leaves(monkeypatch: pytest.MonkeyPatch) -> Iterator[LeaveRecorder]:
    monkeypatch.delenv("TORCHELASTIC_SIGNALS_TO_HANDLE", raising=False)
    before = {number: signal.getsignal(number) for number in SIGNALS}
    for number in SIGNALS:
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    yield LeaveRecorder()
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.fixture
def start_process(tmp_path: Path) -> Iterator[Callable[..., ScriptedProcess]]:
    """Starts a :class:`ScriptedProcess`."""
    if sys.platform != "linux":
        pytest.skip("needs /proc")
    with ExitStack() as stack:
        yield partial(ScriptedProcess, stack, tmp_path)


@pytest.fixture
def orphans() -> Iterator[Orphans]:
    """This process adopts orphans during the test, as a launcher does."""
    with closing(Orphans(owns_process=False)) as orphans:
        yield orphans


@pytest.fixture
def whole_stacks(monkeypatch: pytest.MonkeyPatch) -> None:
    """A request for stacks returns when they are written. On a busy machine, the launcher may read only a part."""
    send = processes.send

    def send_and_wait(pid: int, started: int, *numbers: int) -> None:
        send(pid, started, *numbers)
        if numbers[0] > signal.SIGRTMIN and processes.odd_state(pid) != processes.STOPPED:
            await_state(pid, "S")

    monkeypatch.setattr(processes, "send", send_and_wait)
    monkeypatch.setattr(stacks, "PATIENCE", 60.0)


@pytest.fixture
def share(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., SharedMemory]]:
    """Creates the memory for two workers of the run ``job``, with these options. This process can write as one."""
    if sys.platform != "linux":
        pytest.skip("needs /proc")
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    with ExitStack() as stack:

        def share(**options: Any) -> SharedMemory:
            return stack.enter_context(closing(SharedMemory("job", 2, OPTIONS | options)))

        yield share
