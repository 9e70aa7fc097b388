"""The end of a process, and its children: each story is a program of its own."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]

PRELUDE = """
import atexit, os, sys, threading, time
from rdzv_testing.memory import MemoryBackend, MemoryStore

store = MemoryStore()

def look():  # registered first, so it is called last
    run = store._swept("job-7")
    closed = b'"closed"' in (store.peek("job-7") or b"")
    print(len(run.records), "records,", len(run.tombstones), "withdrawn,", "closed" if closed else "open", flush=True)

atexit.register(look)

from rdzv_engine.machine.state.register import Bootstrap
from rdzv_engine.runtime import handler as module, lifetime

lifetime.LEAVE_SECONDS = 20.0

class Stores:
    host = staticmethod(lambda seat: Bootstrap(addr="127.0.0.1", port=1))
    connect = staticmethod(lambda seat, address: "a store")
    close = staticmethod(lambda: None)

def make():
    backend = MemoryBackend(store, "job-7")
    return module.DynamicRendezvousHandler.from_backend("job-7", None, backend, 1, 1, "host-a", stores=Stores())

handler = make()
"""


def run(program: str) -> tuple[int, str, str]:
    """Status, output and errors of a program that ends by itself within the time."""
    ended = subprocess.run(
        [sys.executable, "-c", PRELUDE + program], cwd=ROOT, capture_output=True, text=True, timeout=60, check=False
    )
    return ended.returncode, ended.stdout, ended.stderr


@pytest.mark.parametrize(
    ("ending", "status"),
    [("", 0), ("sys.exit(3)", 3), ("1 / 0", 1), ("raise KeyboardInterrupt", -signal.SIGINT)],
)
def test_a_process_that_ends_withdraws_its_node_and_closes_nothing(ending: str, status: int):
    ended, said, _ = run(f"handler.next_rendezvous()\n{ending}")
    assert (ended, said) == (status, "0 records, 1 withdrawn, open\n")


def test_a_process_that_ends_just_after_it_has_left_waits_for_its_last_entries():
    """After a signal, torch ends the launcher while the history's writer may still be at work."""
    program = """
from rdzv_engine.node.base.orders import Leave
from rdzv_engine.runtime import history, runner

# The writer goes on only when the exit waits for it.
is_awaited, join = threading.Event(), runner.Runner.join
runner.Runner.join = lambda self, timeout: is_awaited.set() or join(self, timeout)
history.CLOSE_SECONDS = 20.0
history.History._store_entry = lambda self, entry: b"SIGTERM" in entry and is_awaited.wait() and print("stored")

handler.next_rendezvous()
handler._runner.post(Leave("SIGTERM", 20.0))
while handler._runner.is_running:
    time.sleep(0.01)
"""
    assert run(program) == (0, "stored\n0 records, 1 withdrawn, open\n", "")


def test_process_exits_quietly_after_shutdown():
    assert run("handler.next_rendezvous(); print(handler.shutdown())") == (
        0,
        "True\n0 records, 1 withdrawn, closed\n",
        "",
    )


def test_process_exit_during_a_join_withdraws_its_nodes():
    status, said, _ = run(
        "threading.excepthook = lambda _: None  # Python may abort if a daemon thread prints during its exit\n"
        "waiter = make()\n"
        "handler.next_rendezvous()\n"
        "threading.Thread(target=waiter.next_rendezvous, daemon=True).start()\n"
        "while MemoryBackend(store, 'job-7').count() < 2: time.sleep(0.01)\n"
    )
    assert (status, said) == (0, "0 records, 2 withdrawn, open\n")


def test_a_signal_that_does_not_wake_the_waiting_thread_is_not_lost():
    status, said, _ = run(
        "import signal\n"
        "signal.signal(signal.SIGINT, signal.default_int_handler)  # it is ignored in a background job\n"
        "first = make()\n"
        "first.next_rendezvous()  # so the next node has to wait\n"
        "def interrupt():\n"
        "    while MemoryBackend(store, 'job-7').count() < 2: time.sleep(0.01)\n"
        "    signal.pthread_kill(threading.get_ident(), signal.SIGINT)\n"
        "threading.Thread(target=interrupt, daemon=True).start()\n"
        "handler.next_rendezvous()\n"
    )

    assert (status, said) == (-signal.SIGINT, "0 records, 2 withdrawn, open\n")


def test_a_process_whose_store_is_away_ends_all_the_same():
    status, said, _ = run("handler.next_rendezvous(); store.cut(); lifetime.LEAVE_SECONDS = 0.2")
    assert (status, said) == (0, "1 records, 0 withdrawn, open\n")


FORK = """
import warnings
warnings.simplefilter("ignore", DeprecationWarning)  # for a fork while threads are running

def child(does, looks=False):
    pid = os.fork()
    if pid == 0:
        if not looks:
            atexit.unregister(look)
        exec(does, globals())
        sys.exit(0)
    print("child", os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)
"""


def test_forked_child_neither_hangs_nor_changes_its_parents_node():
    children = [
        "pass",
        "handler.num_nodes_waiting()",
        "handler.shutdown()",
        "handler.leave('here')",
        "del handler",
    ]

    status, said, errors = run(
        f"{FORK}\nhandler.next_rendezvous()\n"
        f"for does in {children}: child(does)\n"
        "print(handler.num_nodes_waiting(), handler.is_closed(), flush=True)"
    )

    assert (status, said.splitlines()) == (
        0,
        ["child 0"] * len(children) + ["0 False", "0 records, 1 withdrawn, open"],
    ), errors


def test_inherited_handler_refuses_to_join_in_a_forked_child():
    status, said, errors = run(f"{FORK}\nhandler.next_rendezvous(); child('handler.next_rendezvous()')")
    assert (status, said.splitlines()[0]) == (0, "child 1")
    assert "belongs to the process that created it, not to this child of fork()" in errors


def test_a_handler_that_was_made_before_the_fork_and_not_used_works_in_the_child():
    status, said, errors = run(f"{FORK}\nchild('print(handler.next_rendezvous().world_size, flush=True)', looks=True)")
    assert (status, said.splitlines()) == (
        0,
        ["1", "0 records, 1 withdrawn, open", "child 0", "0 records, 0 withdrawn, open"],
    ), errors
