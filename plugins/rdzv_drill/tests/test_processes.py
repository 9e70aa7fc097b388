"""Whether a thread that has saved is still busy, with and without ``wchan``."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from rdzv_drill.running import processes
from rdzv_drill.running.processes import is_busy
from rdzv_testing.suite import eventually

pytestmark = pytest.mark.skipif(
    not os.path.exists("/proc/self/syscall") or os.uname().machine not in ("x86_64", "aarch64"),
    reason="needs the system calls in /proc",
)

PROGRAM = """
import os, queue, select, socket, sys, threading, time
pipe, unix = os.pipe(), socket.socketpair()
server = socket.create_server(("127.0.0.1", 0))
tcp = socket.create_connection(server.getsockname())
code = compile(sys.argv[1], "wait", "exec")
def work():
    print(threading.get_native_id(), flush=True)
    exec(code)
threading.Thread(target=work).start()
os._exit(len(os.read(0, 1)))
"""


@pytest.fixture
def files(monkeypatch):
    """A stand-in for the kernel. It maps the name of a file in ``/proc`` to its content, or to the error of a read."""
    files = {}

    class File:
        def __init__(self, path):
            self._path = Path(path)

        def read_bytes(self):
            content = files.get(self._path.name)
            if isinstance(content, OSError):
                raise content
            return self._path.read_bytes() if content is None else content

    monkeypatch.setattr(processes, "Path", File)
    monkeypatch.setattr(processes, "_refused_threads", set())
    return files


@pytest.fixture
def start_thread():
    """Returns the id of a thread in another process, once that thread is blocked in a statement."""
    with ExitStack() as stack:

        def start(statement: str) -> int:
            command = [sys.executable, "-S", "-c", PROGRAM, statement]
            process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            stack.callback(process.kill)
            thread = int(process.stdout.readline())

            # While the main thread runs, the other may wait for the GIL. So both must stay in their calls.
            def read_calls() -> list[str]:
                return [Path(f"/proc/{number}/syscall").read_text() for number in (process.pid, thread)]

            def is_blocked() -> bool:
                main_call, call = calls = read_calls()
                reads_stdin = main_call.split()[1:2] == ["0x0"]
                return reads_stdin and not call.startswith("running") and calls == read_calls()

            eventually("the thread is blocked", is_blocked, every=0.002)
            return thread

        yield start


@pytest.mark.parametrize("wchan", [None, b"0", FileNotFoundError()], ids=["real", "0", "missing"])
@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("queue.SimpleQueue().get()", False),
        ("select.select([pipe[0]], [], [])", False),
        ("select.poll().poll()", False),
        ("select.epoll().poll()", False),
        ("os.read(pipe[0], 1)", False),
        ("os.read(unix[0].fileno(), 1)", False),
        ("unix[0].recv(1)", False),
        pytest.param("tcp.recv(1)", True, id="an upload waits for its answer"),
        pytest.param("os.read(tcp.fileno(), 1)", True, id="an upload with TLS waits for its answer"),
        pytest.param("time.sleep(600)", True, id="a save waits for its next try"),
    ],
)
def test_a_thread_is_idle_only_while_it_waits_for_a_task_on_each_kernel(
    files, start_thread, wchan, statement, expected
):
    files["wchan"] = wchan
    assert is_busy(start_thread(statement)) == expected


@pytest.mark.parametrize(
    ("machine", "call", "expected"),
    [
        ("x86_64", "202 0x7f00", False),
        ("aarch64", "98 0x7f00", False),
        pytest.param("aarch64", "202 0x7f00", True, id="the number of another processor"),
        pytest.param("ppc64le", "202 0x7f00", True, id="an unknown processor"),
        pytest.param("x86_64", "0 {file:#x}", True, id="a read of a file"),
        pytest.param("x86_64", "0 0xfffff", True, id="a read of a closed descriptor"),
        pytest.param("x86_64", "74 {file:#x}", True, id="fsync"),
        pytest.param("x86_64", "-1 0x7f00 0x7f80", True, id="blocked outside of a call"),
        ("x86_64", "running", True),
    ],
)
def test_a_thread_is_busy_unless_its_call_is_known_to_be_idle(files, monkeypatch, machine, call, expected):
    monkeypatch.setattr(processes, "_MACHINE", machine)
    with open(__file__) as file:
        files |= {"wchan": b"0", "syscall": call.format(file=file.fileno()).encode()}
        assert is_busy(os.getpid()) == expected


@pytest.mark.parametrize(("error", "is_asked_again"), [(PermissionError(), False), (OSError(), True)])
def test_only_a_refusal_ends_the_questions_about_a_thread(files, start_thread, error, is_asked_again):
    thread = start_thread("queue.SimpleQueue().get()")
    files |= {"wchan": b"0", "syscall": error}
    assert is_busy(thread)

    del files["syscall"]
    assert is_busy(thread) != is_asked_again
