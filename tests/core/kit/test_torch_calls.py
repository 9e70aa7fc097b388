"""The exit of a process waits for the threads that call torch, because one that returned later would abort it."""

import subprocess
import sys

import pytest

PRELUDE = """
import atexit, os, sys, threading

atexit.register(lambda: last_function())  # before the import, so it runs after each function of ours

from rdzv_core.kit import torch_calls
from rdzv_core.kit.torch_calls import calling_torch, start_unless_exiting

torch_calls.EXIT_SECONDS = 600

def last_function():
    pass

def say(word):
    os.write(1, f"{word} ".encode())

def start(work, stop=None):
    has_begun = threading.Event()

    def run():
        with calling_torch(stop):
            has_begun.set()
            work()

    threading.Thread(target=run, daemon=True).start()
    has_begun.wait()

def start_until_stopped(then=lambda: None):
    stopped = threading.Event()
    start(lambda: (stopped.wait(), then(), say("ended")), lambda: (say("stopped"), stopped.set()))

def try_to_start():
    thread = threading.Thread(target=list, daemon=True)
    start_unless_exiting(thread)
    say("started" if thread.ident else "refused")
"""

SCENES = {
    "a thread is stopped and awaited": ("start_until_stopped()", "stopped ended"),
    "a block that has ended is not stopped": ("with calling_torch(lambda: say('stopped')): pass", ""),
    "a frozen call does not hold the exit": ("torch_calls.EXIT_SECONDS = 0.01; start(threading.Event().wait)", ""),
    "a later thread does not start": (
        "try_to_start(); start_until_stopped(try_to_start)",
        "started stopped refused ended",
    ),
    "the exit of a fork leaves the parent's calls alone": (
        "start_until_stopped(); os.fork() or sys.exit(); os.wait(); say('parent')",
        "parent stopped ended",
    ),
    "a fork ends its own calls": ("os.wait() if os.fork() else start_until_stopped()", "stopped ended"),
    "a function of atexit still has its threads": (
        "start_until_stopped(); last_function = lambda: say('atexit')",
        "atexit stopped ended",
    ),
    "dropping the functions of atexit is no exit": ("start_until_stopped(); atexit._clear(); start(list)", ""),
}


def run(program: str) -> list[str]:
    done = subprocess.run([sys.executable, "-c", PRELUDE + program], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


@pytest.mark.parametrize("scene", SCENES)
def test_the_exit(scene: str):
    program, words = SCENES[scene]
    assert run(program) == words.split()


REAL_CALLS = """
import torch.distributed as dist
from rdzv_c10d.client_thread import ClientThread
from rdzv_c10d.coordination import C10dCoordinationBackend
from rdzv_core.kit.tcp_store import listen, serve_tcp_store
from rdzv_launcher.barriers.exit_barrier import ExitBarrier
from datetime import timedelta

server = serve_tcp_store("127.0.0.1", listen("127.0.0.1", 0), timeout=timedelta(seconds=60))
client = dist.TCPStore("127.0.0.1", server.port)
backend = C10dCoordinationBackend(client, "run", call_timeout=60)
backend.wait_state(None, 0.1)  # the wait goes on in the background

barrier = ExitBarrier(client, 0, 2, list)
server.wait(["rdzv/finished"])

def last_function():
    backend.set_state(b"written")
    say(backend.get_state()[0].decode())

class Afterwards:
    def __call__(self):
        pass

    def __del__(self):
        reconnecting = ClientThread(lambda: (None, None))
        say("none" if reconnecting.join(0) else "reconnects")

        for thread in threading.enumerate():
            if thread.name.startswith("rdzv-"):
                thread.join(20)
                if thread.is_alive():
                    say(thread.name)

atexit.register(Afterwards())  # it is freed after ours
"""


@pytest.mark.slow
@pytest.mark.needs_torch
def test_a_backend_works_in_atexit_and_then_no_thread_stays_in_torch():
    assert run(REAL_CALLS) == ["written", "none"]
