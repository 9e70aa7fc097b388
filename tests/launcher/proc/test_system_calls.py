"""In which system call a thread is blocked, and whether a process waits for a child, with and without ``wchan``."""

from __future__ import annotations

import errno
import os
import signal

import pytest
from rdzv_testing.suite import eventually

from rdzv_launcher.proc import processes, system_calls
from rdzv_launcher.proc.system_calls import Call, Kind, parse_call, read_call, waits_for_child
from tests.launcher.kernel import Kernel
from tests.launcher.scripted import await_state

REFUSAL = PermissionError(errno.EPERM, "Operation not permitted")


@pytest.fixture
def kernel(monkeypatch):
    return Kernel(monkeypatch)


@pytest.fixture
def waiting(start_process, kernel):
    """The id of a process that waits for a command, on a kernel without ``wchan``."""
    kernel.hide_wchan()
    process = start_process()
    process.tell("os.system('cat')")
    eventually("it waits", lambda: waits_for_child(process.pid))
    kernel.read_counts.clear()
    return process.pid


@pytest.mark.parametrize(
    ("machine", "text", "expected"),
    [
        ("x86_64", b"61 0x2a 0x7f00\n", Call(Kind.WAIT_FOR_CHILD, (42, 0x7F00))),
        ("aarch64", b"260 0x2a 0x7f00\n", Call(Kind.WAIT_FOR_CHILD, (42, 0x7F00))),
        ("x86_64", b"82 0x3\n", Call(Kind.FLUSH, (3,))),
        ("aarch64", b"64 0x3\n", Call(Kind.WRITE, (3,))),
        pytest.param("aarch64", b"61 0x2a\n", None, id="the number of another processor"),
        pytest.param("ppc64le", b"61 0x2a\n", None, id="an unknown processor"),
        pytest.param("x86_64", b"230 0x1\n", None, id="a sleep"),
        pytest.param("x86_64", b"-1 0x7f00 0x7f80\n", None, id="blocked outside of a call"),
        ("x86_64", b"running\n", None),
        ("x86_64", b"", None),
    ],
)
def test_the_kind_of_a_call_depends_on_its_number_and_the_processor(machine, text, expected):
    assert parse_call(text, machine) == expected


@pytest.mark.parametrize("wchan", ["real", "0", "missing"])
@pytest.mark.parametrize(
    ("wait", "expected"),
    [
        ("os.waitpid(child, 0)", True),
        ("os.waitid(os.P_PID, child, os.WEXITED)", True),
        ("signal.sigwait([signal.SIGCHLD])", True),
        ("libc.sigsuspend(bytes(128))", True),
        ("time.sleep(600)", False),
        ("threading.Event().wait()", False),
        ("input()", False),
    ],
)
def test_a_wait_for_a_child_is_told_from_other_waits_on_each_kernel(start_process, kernel, wchan, wait, expected):
    if wchan != "real":
        kernel.hide_wchan()
    if wchan == "missing":
        kernel.files["wchan"] = FileNotFoundError()
    process = start_process()
    process.do(f"import ctypes, threading, time; libc = ctypes.CDLL(None); child = {process.fork()}")

    process.do(f"print(None, flush=True); {wait}")
    assert waits_for_child(process.pid) == expected


def test_a_stopped_process_does_not_wait_and_its_call_is_not_read(waiting, kernel):
    os.kill(waiting, signal.SIGSTOP)
    await_state(waiting, "T")
    kernel.read_counts.clear()

    assert not waits_for_child(waiting)
    assert kernel.read_counts["syscall"] == 0


def test_the_call_is_not_read_if_the_kernel_names_a_function(waiting, kernel):
    kernel.files |= {"wchan": b"do_wait", "syscall": REFUSAL}
    assert waits_for_child(waiting)
    assert kernel.read_counts["syscall"] == 0


@pytest.mark.parametrize(
    ("error", "is_asked_again"), [(REFUSAL, False), (OSError(errno.EMFILE, "Too many open files"), True)]
)
def test_only_a_refusal_ends_the_questions_about_a_process(waiting, kernel, error, is_asked_again):
    kernel.files["syscall"] = error
    assert not waits_for_child(waiting)

    del kernel.files["syscall"]
    assert waits_for_child(waiting) == is_asked_again
    assert kernel.read_counts["syscall"] == (2 if is_asked_again else 1)


def test_a_refusal_for_the_parent_does_not_hide_a_worker(waiting, kernel):
    kernel.files["syscall"] = REFUSAL
    assert read_call(os.getppid(), thread=os.getppid()) is None

    del kernel.files["syscall"]
    assert waits_for_child(waiting)


def test_a_refusal_does_not_hide_a_later_process_with_the_same_id(waiting):
    system_calls._started_by_refused_pid[waiting] = processes.stat(waiting).start_ticks - 1
    assert waits_for_child(waiting)
