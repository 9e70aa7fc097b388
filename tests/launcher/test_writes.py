"""What counts as a save, and what as a hang at exit, in real processes."""

from __future__ import annotations

import math
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest
from rdzv_testing.suite import eventually

from rdzv_core.torchrun.proc import processes
from rdzv_core.torchrun.proc.writes import Writes
from rdzv_core.torchrun.supervisor import worker_failures as exits
from rdzv_core.torchrun.supervisor.worker_failures import ExitWatch
from rdzv_core.worker.board import RAISED, Slot

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

OBEYS = "import os, sys, time\nfor line in sys.stdin: exec(line); print(flush=True)"


@pytest.fixture
def process(tmp_path):
    """A process that runs each line that ``do()`` gives it, and is blocked in a read otherwise."""
    with ExitStack() as stack:
        pipes = {
            "stdin": subprocess.PIPE,
            "stdout": subprocess.PIPE,
            "stderr": stack.enter_context((tmp_path / "log").open("w")),
        }
        process = stack.enter_context(subprocess.Popen([sys.executable, "-c", OBEYS], cwd=tmp_path, text=True, **pipes))
        stack.callback(process.kill)

        def do(line: str) -> None:
            print(line, file=process.stdin, flush=True)
            assert process.stdout.readline()
            eventually("it waits again", lambda: processes.stat(process.pid)[0] == b"S")

        process.do = do
        do("pass")
        yield process


@pytest.mark.parametrize(
    ("before", "then", "writes"),
    [
        ("pass", "file = open('model', 'wb')", True),
        ("file = open('model', 'wb', buffering=0)", "file.write(b'w')", True),
        ("pass", "with open('model', 'wb') as file: file.write(bytes(2**20))", True),
        ("file = open('model', 'ab', buffering=0)", "file.write(bytes(2**20))", True),
        ("file = open('idle', 'wb')", "pass", False),
        ("file = open('log', 'a', buffering=1); print(file=file)", "print('waiting', file=file)", False),
        ("file = open('log', 'ab', buffering=0)", "for _ in range(8): file.write(b'line'); os.fsync(file)", False),
        ("print(file=sys.stderr)", "print('waiting', file=sys.stderr)", False),
        ("file = open(sys.executable, 'rb', buffering=0)", "file.read(2**20)", False),
        ("pass", "import tempfile; file = tempfile.TemporaryFile()", False),
        ("pass", "sum(range(10**6))", False),
    ],
)
def test_what_shows_a_save(process, before, then, writes):
    watch = Writes()
    process.do(f"import tempfile; tempfile.gettempdir(); {before}")
    watch.look([process.pid], 0.0)
    process.do(then)
    watch.look([process.pid], 1.0)
    assert watch.last == (1.0 if writes else -math.inf)


@pytest.fixture
def error_file(tmp_path) -> str:
    (tmp_path / "error.json").write_text("{}")
    return str(tmp_path / "error.json")


@pytest.mark.parametrize("error_file", ["", os.devnull])
def test_a_worker_without_an_error_may_wait_for_ever(process, error_file):
    watch = ExitWatch()
    assert not any(watch.hangs(process.pid, error_file, Slot(), now) for now in (0, 1e6))


def test_after_an_uncaught_exception_a_worker_has_failed_unless_it_saves(process):
    watch, slot = ExitWatch(), Slot(pause=RAISED, pid=process.pid)
    assert not watch.hangs(process.pid, "", slot, 0)
    process.do("file = open('emergency', 'wb')")
    assert not watch.hangs(process.pid, "", slot, 100)
    process.do("file.close()")
    assert watch.hangs(process.pid, "", slot, 100 + exits.EXIT_SECONDS)


def test_after_an_error_file_alone_a_worker_has_failed_if_it_stands_still(process, error_file):
    watch = ExitWatch()
    assert not any(watch.hangs(process.pid, error_file, Slot(), now) for now in (0, exits.BLOCKED_SECONDS))
    assert not watch.hangs(process.pid, error_file, Slot(at=1, pause=600), 500)
    assert watch.hangs(process.pid, error_file, Slot(), exits.FROZEN_SECONDS)


def test_sooner_if_it_waits_for_a_lock(process, error_file):
    print("import threading; threading.Event().wait()", file=process.stdin, flush=True)
    eventually("it waits", lambda: processes.waits_for(process.pid) == "lock")
    watch = ExitWatch()
    assert [watch.hangs(process.pid, error_file, Slot(), now) for now in (0, exits.BLOCKED_SECONDS)] == [False, True]


def test_a_worker_that_has_gone_on_after_its_recorded_error_has_not_failed(process, error_file):
    watch = ExitWatch()
    assert not watch.hangs(process.pid, error_file, Slot(), 0)
    process.do("time.sleep(0.001)")
    assert not any(watch.hangs(process.pid, error_file, Slot(), now) for now in (100, 1e6))


def test_nor_has_a_shell_that_waits_for_its_program(error_file):
    with subprocess.Popen(["sh", "-c", "cat; true"], stdin=subprocess.PIPE) as shell:
        eventually("it waits", lambda: processes.waits_for(shell.pid) == "child")
        watch = ExitWatch()
        assert not any(watch.hangs(shell.pid, error_file, Slot(), now) for now in (0, 1000))
