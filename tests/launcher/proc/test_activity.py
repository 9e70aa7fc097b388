"""Which use of the machine is work, while the main thread of a worker runs no Python code? The clock is fake."""

from __future__ import annotations

import os
import threading

import pytest

from rdzv_launcher.proc.activity import Activity, Situation, Thread, read_threads
from rdzv_launcher.proc.traffic import Bytes

TIMEOUT, INTERVAL, OLD = 300, 5, 1000
MAIN, PYTHON, NATIVE, CHILD = 10, 11, 12, 20
KB, MB = 1024, 1024 * 1024

SITUATIONS = {
    "sleeps": {},
    "task": {"waits_for_task": True},
    "peers": {"waits_for_peers": True},
}
ALWAYS, UNLESS_PEERS = "sleeps task peers", "sleeps task"


def steady(number: int, *, age: float = OLD, name: str = "", state: str = "S", **rates: float):
    """A thread that has used so much in each second of its life. It had this ``age`` when the job stood still."""
    process = MAIN if number < CHILD else CHILD
    return lambda t: {number: Thread(process, name, state, age + t, **{k: v * (age + t) for k, v in rates.items()})}


def find_work(threads, situation: str = "sleeps", traffic=lambda _: {}) -> dict[str, int]:
    """Return the signs of a whole timeout."""
    activity, found = Activity(TIMEOUT / 4), {}
    for t in range(0, TIMEOUT, INTERVAL):
        known = Situation(MAIN, t, python_threads=(MAIN, PYTHON), **SITUATIONS[situation])
        found |= activity.find_work({MAIN: Thread(MAIN, age=OLD + t)} | threads(t), traffic(t), known, t)
    return found


USES = {
    "nothing": (steady(PYTHON), ""),
    "log": (steady(PYTHON, wakes=1, wrote=200), ""),
    "monitor": (steady(CHILD, wakes=10, cpu=0.05, faults=50, read=4 * KB, reads=1), ""),
    "reader of /proc": (steady(CHILD, wakes=1, cpu=0.3, faults=500, read=300 * KB, reads=1000), ""),
    "monitor that starts programs": (lambda t: {CHILD + t: Thread(CHILD + t, wakes=9, cpu=2, read=MB, wrote=9)}, ""),
    "heartbeat with a new timer each time": (lambda t: {PYTHON: Thread(MAIN, age=1, wakes=3)} if t == 50 else {}, ""),
    "busy reader of small files": (steady(PYTHON, wakes=1, cpu=0.9, read=300 * KB, reads=1000), ALWAYS),
    "slow save": (steady(PYTHON, wrote=20 * KB), UNLESS_PEERS),
    "slow load": (steady(PYTHON, read=20 * KB, reads=5), UNLESS_PEERS),
    "save": (steady(PYTHON, wrote=10 * MB), ALWAYS),
    "mapped file": (steady(MAIN, faults=1000), UNLESS_PEERS),
    "child computes": (steady(CHILD, cpu=1), ALWAYS),
    "starved": (steady(CHILD, state="R", cpu=0.01), ALWAYS),
    "awake once": (lambda t: {NATIVE: Thread(MAIN, state="R" if t == 50 else "S")}, ""),
    "main thread computes or spins": (steady(MAIN, state="R", cpu=1), UNLESS_PEERS),
    "pool of BLAS or proxy of NCCL": (steady(NATIVE, state="R", cpu=1), UNLESS_PEERS),
    "autograd that has run a hook": (steady(PYTHON, name="pt_autograd_0", state="R", cpu=1), UNLESS_PEERS),
    "thread compresses": (steady(PYTHON, cpu=1), ALWAYS),
    "main thread writes a little": (steady(MAIN, wrote=1), UNLESS_PEERS),
    "main thread reads a little": (steady(MAIN, read=1, reads=1), UNLESS_PEERS),
    "flush": (steady(PYTHON, state="D", wakes=1), ALWAYS),
    "dead disk": (steady(MAIN, state="D"), ""),
    "new child wakes": (steady(CHILD, age=0, wakes=1), "task"),
    "new child prints": (steady(CHILD, age=0, wakes=1, wrote=9), "task"),
    "new child prints, and the move was seen late": (steady(CHILD, age=2, wakes=1, wrote=9), "task"),
    "new service writes": (steady(CHILD, age=0, wrote=9), ""),
    "old child prints": (steady(CHILD, wakes=1, wrote=9), ""),
    "new thread wakes": (steady(PYTHON, age=0, wakes=1), "task"),
    "new thread of torch wakes": (steady(NATIVE, age=0, wakes=100), ""),
    "idle pool gets a task": (lambda t: {PYTHON: Thread(MAIN, age=OLD + t, wakes=10 + t)}, "task"),
}


@pytest.mark.parametrize("name", USES)
def test_cpu_and_io_count_as_work_depending_on_what_the_worker_waits_for(name: str):
    threads, expected = USES[name]
    assert [situation for situation in SITUATIONS if find_work(threads, situation)] == expected.split()


@pytest.mark.parametrize(
    ("carried", "expected"),
    [(Bytes(300, 300), ""), (Bytes(sent=20 * KB), UNLESS_PEERS), (Bytes(received=10 * MB), ALWAYS)],
    ids=["heartbeat", "slow upload", "download"],
)
def test_network_traffic_counts_as_work_depending_on_what_the_worker_waits_for(carried: Bytes, expected: str):
    traffic = {MAIN: Bytes(carried.sent * INTERVAL, carried.received * INTERVAL)}
    works = [situation for situation in SITUATIONS if find_work(steady(PYTHON), situation, lambda _: traffic)]
    assert works == expected.split()


def test_each_kind_of_activity_is_attributed_to_the_busiest_process():
    def threads(t):
        return steady(PYTHON, cpu=0.01, wrote=MB)(t) | steady(CHILD, cpu=1, wrote=KB)(t)

    assert find_work(threads) == {"wrote": MAIN, "computed": CHILD}


def test_read_threads_reports_state_and_written_bytes(tmp_path):
    own = threading.get_native_id()
    before = read_threads([os.getpid()])[own]
    (tmp_path / "file").write_bytes(bytes(MB))
    after = read_threads([os.getpid()])[own]
    assert (after.process, after.state) == (os.getpid(), "R")
    assert after.wrote - before.wrote >= MB
