"""Which real programs get SIGTERM a second time. The test decides when the timer fires."""

from __future__ import annotations

import signal
from unittest.mock import Mock

import pytest

from rdzv_launcher.proc import processes
from rdzv_launcher.proc.traffic import Connections
from rdzv_launcher.sampling.sampler import WorkerSampler
from rdzv_launcher.supervisor import second_sigterm
from rdzv_launcher.supervisor.second_sigterm import schedule_second_sigterm
from tests.launcher.scenes import OPTIONS
from tests.launcher.scripted import SHELL
from tests.shortages import no_threads

HANDLES = "signal.signal(signal.SIGTERM, lambda *_: None)"
REMOVES_ITSELF = "signal.signal(signal.SIGTERM, lambda *_: signal.signal(signal.SIGTERM, signal.SIG_DFL))"
HANDLES_ONCE_IN_C = "import ctypes; libc = ctypes.CDLL(None); libc.sysv_signal(signal.SIGTERM, libc.getpid)"
GETS_SIGTERM = "signal.raise_signal(signal.SIGTERM)"


def watch(worker, memory) -> WorkerSampler:
    sampler = WorkerSampler(0, worker.process.pid, memory, OPTIONS)
    sampler.look(0.0, Connections())
    return sampler


@pytest.mark.parametrize(
    ("before", "between", "is_repeated"),
    [
        pytest.param("worker.notice()", "pass", True, id="only our handler"),
        pytest.param("pass", "pass", False, id="it never asks for a notice"),
        pytest.param(f"worker.notice(); {HANDLES}", GETS_SIGTERM, False, id="a Python handler"),
        pytest.param("worker.notice()", f"{HANDLES}; {GETS_SIGTERM}", False, id="a Python handler at the last moment"),
        pytest.param(f"{REMOVES_ITSELF}; worker.notice()", GETS_SIGTERM, False, id="a handler that removes itself"),
        pytest.param(f"worker.notice(); {HANDLES_ONCE_IN_C}", GETS_SIGTERM, False, id="a native one-shot handler"),
    ],
)
@pytest.mark.parametrize("wrapper", [(), SHELL], ids=["alone", "in a shell"])
def test_only_a_program_that_may_have_missed_sigterm_gets_a_second_one(
    share, start_process, monkeypatch, wrapper, before, between, is_repeated
):
    memory = share(leave_notice=25.0)
    worker = start_process(*wrapper, rank=0)
    sampler = watch(worker, memory)
    worker.do(before)

    later = []
    with monkeypatch.context() as patch:
        patch.setattr(second_sigterm, "_call_later", later.append)
        patch.setattr(processes, "send", send := Mock())
        schedule_second_sigterm(memory, [sampler])
        worker.do(between)
        for call in later:
            call()

    sent = [(call.args[0], call.args[2]) for call in send.call_args_list]
    assert sent == ([(worker.pid, signal.SIGTERM)] if is_repeated else [])


def test_a_launcher_that_can_start_no_thread_goes_on_without_the_second_sigterm(share, start_process):
    memory = share(leave_notice=25.0)
    worker = start_process(rank=0)
    worker.do("worker.notice()")
    sampler = watch(worker, memory)

    with no_threads():
        schedule_second_sigterm(memory, [sampler])

    assert worker.get("'it lives'")
