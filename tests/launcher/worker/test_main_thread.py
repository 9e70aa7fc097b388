"""Does the main thread of a worker move through its program? No torch is needed."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from rdzv_launcher.worker import main_thread


def frame(module: str, function: str) -> SimpleNamespace:
    return SimpleNamespace(f_globals={"__name__": module}, f_code=SimpleNamespace(co_name=function))


def waiting_for_a_batch() -> list[SimpleNamespace]:
    loader = "torch.utils.data.dataloader"
    return [frame("selectors", "select"), frame(loader, "_try_get_data"), frame(loader, "__next__"), frame("train", "")]


FIRST_BATCH = waiting_for_a_batch()
STACKS = {
    ".": [frame("train", "evaluate")],
    "r": [frame("train", "evaluate")],
    "1": FIRST_BATCH,
    "2": waiting_for_a_batch(),
    "d": [frame("dataset", "__getitem__"), *FIRST_BATCH[2:]],
}
"""``.`` is blocked, and all others have run. ``1`` and ``2`` wait for two batches, and ``d`` loads one itself."""


@pytest.mark.parametrize(
    ("looks", "moves"),
    [
        pytest.param("r...r", "+---+", id="one long call"),
        pytest.param("rrrrr", "+++++", id="a loop, even if it only sleeps"),
        pytest.param("r1111", "++---", id="a DataLoader wakes up while it waits"),
        pytest.param("11221", "+-+-+", id="slow batches come"),
        pytest.param("11r", "+-+", id="the batch has come"),
        pytest.param("dddd", "++++", id="a loader without processes"),
    ],
)
def test_probe_detects_progress_from_python_activity_and_stack_changes(
    monkeypatch: pytest.MonkeyPatch, looks: str, moves: str
):
    has_run = (letter != "." for letter in looks)
    monkeypatch.setattr(main_thread, "_PendingCall", lambda: SimpleNamespace(has_run=has_run.__next__))
    probe = main_thread.MainThreadProbe()
    assert "".join("+" if probe.has_moved(STACKS[letter]) else "-" for letter in looks) == moves


REAL = """
import operator, threading
from rdzv_launcher.worker.main_thread import MainThreadProbe, describe

def watch():
    for _ in range(2):
        blocked.acquire()
        print([probe.has_moved([]) for _ in range(3)], describe(probe.frames()).split()[-1])
        released.release()

probe, blocked, released = MainThreadProbe(), threading.Lock(), threading.Lock()
blocked.acquire(), released.acquire()
threading.Thread(target=watch).start()
for _ in range(2):  # no Python code runs between the two calls
    list(map(operator.methodcaller("__call__"), [blocked.release, released.acquire]))
"""


def test_a_real_main_thread_moves_only_when_it_runs_python_code():
    root = Path(__file__).parents[3]
    done = subprocess.run(
        [sys.executable, "-c", REAL], cwd=root, capture_output=True, text=True, timeout=60, check=True
    )
    assert done.stdout == "[True, False, False] <module>\n" * 2
