"""The stacks of real workers."""

from __future__ import annotations

import os
import signal
import threading
from unittest.mock import Mock

import pytest
from rdzv_testing.suite import Waiting

from rdzv_launcher.proc import stacks
from rdzv_launcher.proc.stacks import read_lines
from rdzv_launcher.watchers.places import describe_place, main_thread_frames
from tests.engine.runtime.handlers import SOON
from tests.launcher.scripted import await_state
from tests.shortages import no_threads


@pytest.fixture(autouse=True)
def launcher(share, whole_stacks):
    share()


def test_a_worker_that_holds_the_gil_gives_its_stacks_and_keeps_its_own_signals(start_process, tmp_path):
    (tmp_path / "train.py").write_text("""import ctypes, os, signal, threading
signal.signal(signal.SIGRTMAX - 5, lambda *_: os._exit(7))
import rdzv_core.worker
threading.Thread(target=threading.Event().wait).start()
def load():
    while True: print(flush=True); ctypes.PyDLL(None).sleep(1)
load()""")
    worker = start_process()
    worker.tell("os.environ['RANK'] = '0'; os.execv(sys.executable, [sys.executable, 'train.py'])")
    worker.process.stdout.readline()

    found = stacks.collect({13: worker.pid})[13]
    assert "threading.py" in found
    assert describe_place(found) == "load (train.py:6)"

    worker.process.send_signal(signal.SIGRTMAX - 5)
    assert worker.process.wait(60) == 7


def test_the_main_thread_is_named_among_more_threads_than_python_writes(start_process):
    worker = start_process(rank=0)
    worker.do("import threading; never = threading.Event()")
    worker.do("for _ in range(120): threading.Thread(target=never.wait, daemon=True).start()")
    worker.do("def load(): print(flush=True); wait()")
    worker.tell("load()")
    worker.process.stdout.readline()
    await_state(worker.pid, "S")
    assert "load" in [frame.function for frame in main_thread_frames(stacks.collect({0: worker.pid})[0])]


@pytest.mark.parametrize(
    ("rank", "line"),
    [(None, "pass"), (0, "import faulthandler; faulthandler.unregister(signal.SIGRTMAX - 5)")],
    ids=["no file", "no handler"],
)
def test_a_process_that_offers_no_stacks_gets_no_signal(start_process, rank, line):
    worker = start_process(rank=rank)
    worker.do(line)
    assert stacks.collect({0: worker.pid, 1: 0}) == {0: "", 1: ""}
    worker.process.terminate()
    assert worker.process.wait(60) == -signal.SIGTERM


def test_stopped_worker_gives_an_empty_stack(start_process, monkeypatch):
    monkeypatch.setattr(stacks, "PATIENCE", 0.01)
    worker = start_process(rank=0)
    worker.process.send_signal(signal.SIGSTOP)
    await_state(worker.pid, "T")
    assert stacks.collect({0: worker.pid}) == {0: ""}


def test_each_fork_gives_its_own_stack(start_process):
    worker = start_process(rank=0)
    worker.do("def fetch(): wait()")
    forks = [worker.fork("fetch"), worker.fork()]
    for pid in forks:
        await_state(pid, "S")
    texts = list(stacks.collect_of_forks({worker.pid: forks}))
    assert [main_thread_frames(text)[1].function for text in texts] == ["fetch", "fork"]
    assert "fetch" not in texts[1]


def test_lines_of_source_are_read(tmp_path):
    (file := tmp_path / "train.py").write_text("one\ntwo\n")
    assert stacks.read_lines([(str(file), 2), (f"{file}c", 1)]) == {(str(file), 2): "two\n", (f"{file}c", 1): ""}


def test_a_source_file_that_does_not_answer_is_left_out(tmp_path, monkeypatch):
    monkeypatch.setattr(stacks, "PATIENCE", 0.01)
    os.mkfifo(file := tmp_path / "train.py")
    try:
        assert Waiting(lambda: stacks.read_lines([(str(file), 1)])).result(within=SOON) == {}
        assert {thread.daemon for thread in threading.enumerate() if thread.name == "rdzv-call"} == {True}
    finally:
        file.open("w").close()  # the reader ends


def test_a_source_line_that_cannot_be_read_is_left_out_with_a_warning(monkeypatch, caplog):
    monkeypatch.setattr(stacks, "PATIENCE", SOON)
    monkeypatch.setattr(stacks, "linecache", Mock(getline=Mock(side_effect=ValueError("a null byte"))))
    assert stacks.read_lines([("train.py", 3)]) == {}
    assert "train.py:3: a null byte" in caplog.text


def test_source_line_is_left_out_while_no_thread_can_read_it():
    place = (__file__, 1)
    with no_threads():
        assert read_lines([place]) == {}
