"""Gets the Python stacks of stalled workers, and of the processes of their DataLoaders."""

from __future__ import annotations

import linecache
import re
import threading
import time
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from typing import NamedTuple

from rdzv_launcher.proc import processes
from rdzv_launcher.worker.evidence import STACKS_FILE

PATIENCE = 1.0
"""Seconds for all processes to write their stacks. One that is stopped never does."""


class _Offer(NamedTuple):
    """A signal that makes a process write its stacks to a file. A fork inherits both."""

    pid: int
    signal: int
    file: str


def collect(pids: Mapping[int, int]) -> dict[int, str]:
    """Return the stacks of these programs by rank, as ``faulthandler`` writes them; empty for one that gives none."""
    return _ask({rank: _find_offer(pid, pid) for rank, pid in pids.items()})


def collect_of_forks(program: int, forks: Iterable[int]) -> Iterable[str]:
    """Return the stacks of processes that a program has forked, one after the other: they share one file."""
    deadline = time.monotonic() + PATIENCE
    for pid in forks:
        if time.monotonic() < deadline:
            yield _ask({pid: _find_offer(pid, program)}, pause=0.02)[pid]


def read_lines(places: Collection[tuple[str, int]]) -> dict[tuple[str, int], str]:
    """Return these lines of source files. One is left out if its file server does not answer in time."""
    found: dict[tuple[str, int], str] = {}

    def read(place: tuple[str, int]) -> None:
        found[place] = linecache.getline(*place)

    threads = [threading.Thread(target=partial(read, place), name="source-reader", daemon=True) for place in places]
    deadline = time.monotonic() + PATIENCE
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(deadline - time.monotonic())
    return found.copy()


def _find_offer(pid: int, program: int) -> _Offer | None:
    name = re.compile("/" + STACKS_FILE.format(pid=program, signal=r"(\d+)"))
    caught = re.search(rb"SigCgt:\s*(\w+)", processes.read(f"{pid}/status"))
    for number, path in processes.open_files(pid).items():
        # Without its handler, the signal would end the process.
        if (offer := name.search(path)) and (caught is None or int(caught[1], 16) >> (int(offer[1]) - 1) & 1):
            return _Offer(pid, int(offer[1]), f"{pid}/fd/{number}")
    return None


def _ask(offers: Mapping[int, _Offer | None], pause: float = 0.1) -> dict[int, str]:
    asked = {key: (offer, len(processes.read(offer.file))) for key, offer in offers.items() if offer}
    for offer, _ in asked.values():
        if stat := processes.stat(offer.pid):
            processes.send(offer.pid, stat.started, offer.signal)
    stacks, deadline = dict.fromkeys(offers, ""), time.monotonic() + PATIENCE
    while asked and time.monotonic() < deadline:
        time.sleep(pause)
        before = stacks.copy()
        for key, (offer, start) in asked.items():
            stacks[key] = processes.read(offer.file)[start:].decode(errors="replace") or before[key]
        if stacks == before and all(stacks[key] for key in asked):
            break
    return stacks
