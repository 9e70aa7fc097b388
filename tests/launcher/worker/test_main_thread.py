"""Does the main thread of a worker move through its program, or does it only poll? No torch is needed."""

from __future__ import annotations

import socket
import ssl
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from rdzv_launcher.worker import main_thread
from rdzv_launcher.worker.samples import INTERVAL


@pytest.fixture
def look(monkeypatch: pytest.MonkeyPatch):
    """Look at a made-up main thread once for each letter. Returns ``+`` where it has moved, else ``-``.

    ``.``: blocked. ``r``: runs, and is in no poll. ``p``, ``q``: in one of two polls. ``a``: the wait in ``p`` has got
    its answer. ``P``: in ``p``, after a burst of CPU time.
    """
    state = SimpleNamespace(now=0.0, cpu=0.0, letter="")
    clock = SimpleNamespace(monotonic=lambda: 0.0, pthread_getcpuclockid=int, clock_gettime=lambda _: state.cpu)

    def find_poll(_):
        place = {"p": "p", "P": "p", "a": "p", "q": "q"}.get(state.letter)
        return place and SimpleNamespace(place=place, has_ended_well=lambda _: state.letter == "a")

    monkeypatch.setattr(main_thread, "time", clock)
    monkeypatch.setattr(main_thread, "find_poll", find_poll)
    monkeypatch.setattr(main_thread, "_PendingCall", lambda: SimpleNamespace(has_run=lambda: state.letter != "."))
    monkeypatch.setattr(threading, "main_thread", threading.current_thread)
    for kind, method in ((socket.socket, "recv"), (socket.socket, "recv_into"), (ssl.SSLSocket, "read")):
        monkeypatch.setattr(kind, method, getattr(kind, method))  # the probe wraps them for good
    probe = main_thread.MainThreadProbe()

    def look(letters: str, cpu: float = 0.0) -> str:
        answers = ""
        for state.letter in letters:
            state.now += INTERVAL
            state.cpu += 0.1 if state.letter == "P" else cpu * INTERVAL
            answers += "+" if probe.has_moved([], state.now) else "-"
        return answers

    return look


@pytest.mark.parametrize(
    ("letters", "expected"),
    [
        pytest.param("r...r", "+---+", id="one long call"),
        pytest.param("rrrrr", "+++++", id="runs"),
        pytest.param("rpppp", "++---", id="begins to poll"),
        pytest.param("pprpp", "+----", id="is seen between two waits"),
        pytest.param("pprrrrr", "+---+++", id="goes on after a poll"),
        pytest.param("pp....", "+---+-", id="blocks after a poll"),
        pytest.param("pqqqqq", "+--+--", id="goes to another poll"),
        pytest.param("prprprprp", "+------++", id="works for half of each turn"),
        pytest.param("ppapp", "+-+--", id="gets an item"),
        pytest.param("ppPpp", "+-+--", id="computes between two waits"),
    ],
)
def test_when_it_has_moved(look, letters: str, expected: str):
    assert look(letters) == expected


@pytest.mark.parametrize(("cpu", "moves"), [(0.0, False), (0.015, False), (0.03, True)])
def test_a_loop_that_uses_more_than_a_little_cpu_is_no_poll(look, cpu: float, moves: bool):
    assert ("+" in look("p" * 600, cpu)[1:]) == moves


@pytest.mark.parametrize("method", ["recv", "recv_into"])
def test_a_poll_moves_if_its_own_thread_gets_an_answer(look, method: str):
    client, server = socket.socketpair()

    def receive() -> None:
        getattr(client, method)(1 if method == "recv" else bytearray(1))

    with client:
        with server:
            server.sendall(b"ab")
        assert look("pp") == "+-"
        receive()
        assert look("pp") == "+-"

        heartbeat = threading.Thread(target=receive)
        heartbeat.start()
        heartbeat.join()
        assert look("p") == "-"

        receive()  # only the end of the connection
        assert look("p") == "-"


REAL = """
import operator, threading
from rdzv_launcher.worker.main_thread import MainThreadProbe, describe

def watch():
    for _ in range(2):
        blocked.acquire()
        print([probe.has_moved([], 0) for _ in range(3)], describe(probe.frames()).split()[-1])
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
