"""What a launcher learns from real workers that hang or fail, and how it kills them."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

from rdzv_core.torchrun.proc import processes, stacks
from rdzv_core.torchrun.supervisor.worker_failures import recorded_exceptions
from rdzv_core.worker.board import RECOUNTED, LauncherBoard

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


@pytest.fixture
def board():
    with closing(LauncherBoard("job", workers=1)) as board:
        yield board


@pytest.fixture
def start(board, tmp_path):
    with ExitStack() as stack:

        def start(program: str, *wrapper: str) -> subprocess.Popen[bytes]:
            (tmp_path / "train.py").write_text(program)
            variables = {"TORCHELASTIC_RUN_ID": "job", "RANK": "0", "TORCHELASTIC_ERROR_FILE": "error.json"}
            command, environment = [*wrapper, sys.executable, "-u", "train.py"], os.environ | variables
            process = subprocess.Popen(
                command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, start_new_session=True
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start


def test_a_worker_that_holds_the_gil_gives_its_stacks_and_keeps_its_own_signals(start, monkeypatch):
    monkeypatch.setattr(stacks, "PATIENCE", 60.0)
    process = start("""import ctypes, os, signal, threading
signal.signal(signal.SIGRTMAX - 5, lambda *_: os._exit(7))
import rdzv_core.worker
threading.Thread(target=threading.Event().wait).start()
def load():
    while True: print(); ctypes.PyDLL(None).sleep(1)
load()""")
    process.stdout.readline()
    found = stacks.collect({13: process.pid})[13]
    assert "threading.py" in found
    assert stacks.place_of(13, found).where == "load (train.py:6)"
    process.send_signal(signal.SIGRTMAX - 5)
    assert process.wait(60) == 7


def test_a_process_that_offers_no_stacks_gets_no_signal(start):
    process = start("import time; print(); time.sleep(600)")
    process.stdout.readline()
    assert stacks.collect({0: process.pid, 1: 0}) == {0: "", 1: ""}
    process.terminate()
    assert process.wait(60) == -signal.SIGTERM


@pytest.mark.parametrize(
    ("frames", "function", "waits"),
    [
        (["site-packages/torch/distributed/distributed_c10d.py all_reduce"], "all_reduce", True),
        (["site-packages/torch/autograd/graph.py _run", "site-packages/torch/_tensor.py backward"], "backward", True),
        (["queue.py get", "site-packages/torch/utils/data/dataloader.py __next__"], "__next__", False),
        ([], "main", True),
    ],
)
def test_a_place_is_a_public_function_and_a_line_of_the_program(tmp_path, frames, function, waits):
    (tmp_path / "train.py").write_text("print(loss.item())\n")
    lines = ['  File "/usr/lib/python3.11/{}", line 9 in {}\n'.format(*frame.split()) for frame in frames]
    place = stacks.place_of(0, "".join(lines) + f'  File "{tmp_path}/train.py", line 1 in main\n')
    assert (place.where, place.waits) == (f"{function} (train.py:1)", waits)


@pytest.mark.parametrize(
    ("source", "waits"),
    [("flag = torch.tensor(1, device=device)", True), ("total += float(loss)", True), ("print(next(rows))", False)],
)
def test_a_line_that_needs_the_gpu_may_wait_for_others(tmp_path, source, waits):
    (tmp_path / "train.py").write_text(source)
    assert stacks.place_of(0, f'  File "{tmp_path}/train.py", line 1 in main\n').waits == waits


def test_an_uncaught_exception_is_recorded(start, tmp_path):
    assert start("import rdzv_core.worker\nraise ValueError('no step') from OSError('no disk')").wait(60) == 1
    chain = recorded_exceptions(str(tmp_path / "error.json"))
    assert (chain[0].lines, chain[-1].lines) == (("ValueError: no step",), ("OSError: no disk",))


@pytest.mark.parametrize("content", [b"", b"[]", b"\xff", b'{"message": "text"}', b'{"message": {"message": ""}}'])
def test_an_error_file_of_another_form_says_nothing(tmp_path, content):
    (tmp_path / "error.json").write_bytes(content)
    assert recorded_exceptions(str(tmp_path / "error.json")) == []


@pytest.mark.parametrize(("steps", "first"), [([0, 1], 0), ([5, 5, 6], 5), ([5, 6, 0, 7], RECOUNTED)])
def test_the_board_shows_where_a_worker_began_or_that_it_counts_anew(start, board, steps, first):
    start(f"from rdzv_core import worker\nfor step in {steps}: worker.progress(step)").wait(60)
    assert board.read(0).first == first


@pytest.mark.parametrize("wrapper", ["timeout 600", "setsid"])
def test_a_kill_reaches_a_program_in_a_group_of_its_own(start, wrapper):
    process = start("import time; print(); time.sleep(100)", "sh", "-c", f'{wrapper} "$@"; true', "sh")
    process.stdout.readline()
    processes.kill(process.pid)
    assert process.communicate(timeout=60) == (b"", None)  # the program has closed the pipe too
