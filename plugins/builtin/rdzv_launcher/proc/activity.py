"""Finds out whether a worker works although its main thread runs no Python code.

It may be in one long call, or wait for its threads or children. Monitors, heartbeats and logs go on during a hang.
So a small use of the machine counts only for the main thread, and for the helpers of a task that it waits for.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Literal, NamedTuple

from rdzv_launcher.proc import processes
from rdzv_launcher.proc.traffic import Bytes

BYTES, FAULTS, CPU = 8 * 1024, 128, 0.1
"""Work is at least so much in each second: bytes read, written or sent, page faults, or seconds of CPU time."""

BYTES_WHILE_WAITING = 1024 * 1024
"""A worker that waits for its peers must show more."""

MANY_READS, SMALL_READ, BUSY = 10, 1024, 0.5
"""A monitor reads ``/proc``: many times in a second, fewer than so many bytes each time, with less than half a core."""

WAKES = 2
"""A helper works if it wakes up at least so many times as often as it did before the job stood still."""

LATE_SECONDS = 3.0
"""A worker notices its last move up to two samples late, and later on a busy host."""

Work = Literal["read", "wrote", "sent", "computed"]
_Use = Literal["read", "wrote", "sent", "cpu", "faults"]


class Thread(NamedTuple):
    """What one thread has used so far."""

    process: int
    name: str = ""
    state: str = "S"
    age: float = 0.0
    wakes: int = 0
    cpu: float = 0.0
    faults: int = 0
    """Reading a file that is mapped to memory shows only here."""
    read: int = 0
    reads: int = 0
    wrote: int = 0


class Situation(NamedTuple):
    """What is known about the main thread of the ``program``."""

    program: int
    still_seconds: float = 0.0
    """For how long the worker has not moved."""
    waits_for_peers: bool = False
    waits_for_task: bool = False
    python_threads: Container[int] = ()

    def is_old(self, thread: Thread) -> bool:
        """Whether a thread was certainly there before the last move."""
        return thread.age > self.still_seconds + LATE_SECONDS


class Activity:
    """Judges the threads of one worker over time. It reads no clock and no file.

    Use above a rate adds up. It counts as work when it reaches the rate times ``window`` seconds.
    """

    def __init__(self, window: float) -> None:
        self._window = window
        self._threads: Mapping[int, Thread] = {}
        self._looked_at: float | None = None
        self._excess: dict[object, float] = {}
        self._usual_wakes: dict[int, float] = {}
        """By thread: in each second while the job moved."""

    def find_work(
        self, threads: Mapping[int, Thread], traffic: Mapping[int, Bytes], situation: Situation, now: float
    ) -> dict[Work, int]:
        """Return each kind of work since the last call, with the process that has done most of it."""
        seconds = 0.0 if self._looked_at is None else now - self._looked_at
        changes = dict(self._changes(threads))
        for number, thread in threads.items():
            self._usual_wakes.setdefault(number, thread.wakes / thread.age if situation.is_old(thread) else 0.0)
        self._threads, self._looked_at = threads, now
        work = self._of_large_use(_uses(changes, traffic, situation, seconds), situation, seconds)
        for number, change in changes.items():
            if change.state == "D" and change.wakes:  # a disk completes its requests
                work.setdefault("read", change.process)
            elif situation.waits_for_peers:
                continue
            elif number == situation.program and (change.read or change.wrote):
                work.setdefault("wrote" if change.wrote else "read", number)
            elif _may_be_of_task(number, change, situation) and self._wakes_more(number, change, seconds):
                work.setdefault("computed", change.process)
        return work

    def _changes(self, threads: Mapping[int, Thread]) -> Iterator[tuple[int, Thread]]:
        """What each thread has used since the last look. Its state is empty unless it was the same then.

        A process counts from its second look on. A monitor may start a short program again and again.
        """
        known = {thread.process for thread in self._threads.values()}
        for number, new in threads.items():
            if new.process in known:
                old = self._threads.get(number, Thread(new.process, state=""))
                counters = {name: max(0, getattr(new, name) - getattr(old, name)) for name in Thread._fields[4:]}
                yield number, new._replace(state=new.state if new.state == old.state else "", **counters)

    def _of_large_use(self, uses: Mapping[_Use, Counter[int]], situation: Situation, seconds: float) -> dict[Work, int]:
        work: dict[Work, int] = {}
        directions: tuple[Literal["read", "wrote", "sent"], ...] = "read", "wrote", "sent"
        rate = BYTES_WHILE_WAITING if situation.waits_for_peers else BYTES
        if self._adds_up("bytes", sum(uses[direction].total() for direction in directions), rate, seconds):
            direction = max(directions, key=lambda direction: uses[direction].total())
            work[direction] = _largest(uses[direction], situation)
        rates: dict[_Use, float] = {"cpu": CPU} if situation.waits_for_peers else {"cpu": CPU, "faults": FAULTS}
        for use, least in rates.items():
            if self._adds_up(use, uses[use].total(), least, seconds):
                work["computed"] = _largest(uses[use], situation)
        return work

    def _wakes_more(self, number: int, change: Thread, seconds: float) -> bool:
        """A thread counts from its second look on. A heartbeat may start a new timer for each beat."""
        wakes = change.wakes if change.age > seconds else 0
        return self._adds_up(number, wakes, WAKES * self._usual_wakes[number], seconds, least=WAKES)

    def _adds_up(self, account: object, used: float, rate: float, seconds: float, *, least: float = 0.0) -> bool:
        excess = max(0.0, self._excess.get(account, 0.0) + used - rate * seconds)
        is_work = excess >= least + rate * self._window
        self._excess[account] = 0.0 if is_work else excess
        return is_work


def _uses(
    changes: Mapping[int, Thread], traffic: Mapping[int, Bytes], situation: Situation, seconds: float
) -> dict[_Use, Counter[int]]:
    """Add up by process what may be work."""
    uses: dict[_Use, Counter[int]] = {use: Counter() for use in ("read", "wrote", "sent", "cpu", "faults")}
    for process, carried in traffic.items():
        uses["read"][process], uses["sent"][process] = carried.received, carried.sent
    for number, change in changes.items():
        is_starved = change.state == "R" and not change.wakes  # on a busy host, work may get little CPU time
        cpu = seconds if is_starved else change.cpu
        uses["wrote"][change.process] += change.wrote
        if not (change.reads > MANY_READS * seconds and change.read < SMALL_READ * change.reads):
            uses["read"][change.process] += change.read
        elif cpu < BUSY * seconds:
            continue
        uses["faults"][change.process] += change.faults
        if not _may_spin(number, change, situation):
            uses["cpu"][change.process] += cpu  # type: ignore[assignment] # a Counter adds up fractions too
    return uses


def _may_spin(number: int, thread: Thread, situation: Situation) -> bool:
    """CUDA and NCCL spin while a rank waits for its peers. In any other rank, a busy thread may compute."""
    is_own = _is_helper(number, thread, situation) and not thread.name.startswith("pt_autograd")
    return situation.waits_for_peers and not is_own


def _may_be_of_task(number: int, thread: Thread, situation: Situation) -> bool:
    return situation.waits_for_task and _is_helper(number, thread, situation)


def _is_helper(number: int, thread: Thread, situation: Situation) -> bool:
    """The native threads of the program may be those of torch, gloo and NCCL, which wake up all the time."""
    return number != situation.program and (thread.process != situation.program or number in situation.python_threads)


def _largest(by_process: Counter[int], situation: Situation) -> int:
    return max(by_process, key=by_process.__getitem__, default=situation.program)


def read_threads(pids: Iterable[int]) -> dict[int, Thread]:
    """Return the threads of these processes, by their ids."""
    uptime, threads = time.clock_gettime(time.CLOCK_BOOTTIME), {}
    for pid in pids:
        for number in processes.list_numbers(f"{pid}/task"):
            if stat := processes.stat(path := f"{pid}/task/{number}"):
                age, cpu = uptime - stat.started / processes.TICKS, stat.ticks / processes.TICKS
                io = processes.read_io(path, b"rchar", b"syscr", b"wchar")
                wakes = processes.count_waits(path) or 0
                threads[number] = Thread(pid, stat.name, stat.state, age, wakes, cpu, stat.faults, *io)
    return threads
