"""What a worker and its launcher tell each other through their shared memory."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from rdzv_launcher.worker.board import VARIABLE, LauncherBoard, Notice, Slot

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="workers find the memory in /proc")


@pytest.fixture
def board() -> Iterator[LauncherBoard]:
    with closing(LauncherBoard("job:7", workers=2)) as board:
        yield board


def run_worker(program: str, **variables: str) -> str:
    environment = {**os.environ, "TORCHELASTIC_RUN_ID": "job:7", "RANK": "13", **variables}
    command = [sys.executable, "-c", f"from rdzv_core import worker\n{program}"]
    return subprocess.check_output(command, env=environment, text=True, timeout=60).strip()


def test_the_launcher_reads_what_each_worker_says(board):
    before = time.monotonic()
    run_worker("worker.progress(4209); worker.progress(4210, work=0.5); worker.progress(pause=600)")
    slot = board.read(13)
    assert (slot.step, slot.calls, slot.work, slot.pause, slot.saved) == (4210, 2, 0.5, 600, 0)
    assert before < slot.at < time.monotonic()
    assert board.read(14) == Slot()


def test_a_worker_reads_the_notice_and_answers(board):
    assert run_worker("print(worker.notice())") == "None"
    board.post(Notice("gpu-07 leaves", time.monotonic() + 600))
    said = run_worker("n = worker.notice(); print(n.reason, 0 < n.seconds_left < 600); worker.saved()")
    assert said == "gpu-07 leaves True"
    assert board.read(13).saved


@pytest.mark.parametrize(("in_thread", "ends_by"), [(False, signal.SIGTERM), (True, signal.SIGKILL)])
def test_a_saved_worker_waits_while_its_launcher_lives_and_ends_with_it(in_thread, ends_by):
    program = f"""
import os, signal, threading
from rdzv_core import worker
from rdzv_launcher import worker as inside
inside._KILL_SECONDS = 0.1
signal.signal(signal.SIGTERM, lambda *_: None)  # as a trainer does
del os.environ["TORCHELASTIC_RUN_ID"]  # as before the start of a nested engine

def save():
    worker.saved(wait=True)
    print("trains on", flush=True)

threading.Thread(target=save).start() if {in_thread} else save()
"""
    board = LauncherBoard("job:7", workers=2)
    board.post(Notice("gpu-07 leaves", time.monotonic() - 600))  # the other workers take long for their saves
    environment = {**os.environ, "TORCHELASTIC_RUN_ID": "job:7", "RANK": "13"}
    with subprocess.Popen([sys.executable, "-c", program], env=environment, stdout=subprocess.PIPE) as process:
        try:
            with closing(board):  # to a worker, the end of its board is the end of its launcher
                while not board.read(13).saved:
                    assert process.poll() is None
                    time.sleep(0.01)
                with pytest.raises(subprocess.TimeoutExpired):
                    process.wait(timeout=0.6)
            assert (process.wait(timeout=60), process.stdout.read()) == (-ends_by, b"")
        finally:
            process.kill()


def test_a_long_reason_is_cut_between_characters(board):
    board.post(Notice("€" * 1000, 1.0))
    assert set(board.notice().reason) == {"€"}
    assert board.read(0) == Slot()


@pytest.mark.parametrize("why", ["no launcher", "launcher is dead", "another file", "another launcher in between"])
def test_worker_api_does_nothing_without_its_own_launcher(board, why):
    board.post(Notice("gpu-07 leaves", time.monotonic() + 600))
    variables = {
        "no launcher": {VARIABLE: ""},
        "launcher is dead": {VARIABLE: "/proc/0/fd/9:1:job:7"},
        "another file": {VARIABLE: os.environ[VARIABLE].replace(":", ":1", 1)},
        "another launcher in between": {"TORCHELASTIC_RUN_ID": "evaluation"},
    }[why]
    assert run_worker("worker.progress(1); worker.saved(wait=True); print(worker.notice())", **variables) == "None"
    assert board.read(13) == Slot()


@pytest.mark.usefixtures("board")
def test_a_worker_needs_no_torch_no_socket_and_no_thread():
    look = "print({'torch', 'socket'} & set(sys.modules), threading.active_count())"
    assert run_worker(f"import sys, threading; worker.progress(1); {look}") == "set() 1"


def test_a_python_without_memfd_uses_a_temporary_file(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with closing(LauncherBoard("job:7", workers=1)) as board:
        run_worker("worker.progress(3)")
        assert board.read(13).step == 3
