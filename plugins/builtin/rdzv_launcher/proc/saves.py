"""Finds out whether processes save: they write a file, wait until their file system has sent it, or upload.

It reads only ``/proc``, so a file server that hangs cannot block it. CPU time says nothing, because CUDA spins while it
waits. A log says nothing either: a thread may write one while its worker hangs.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Collection, Iterable

from rdzv_launcher.proc import processes
from rdzv_launcher.proc.traffic import Bytes, Connections, Traffic

INTERVAL = 0.2
"""Seconds between two looks. One look may read thousands of links."""

WINDOW = 2.0
"""Seconds in which the next three amounts must be written."""

SOME, MUCH = 16 * 1024, 256 * 1024
"""Bytes that show a save although no file was seen open: some in both counts of the kernel, or much in one.

Not every file system counts what goes to its disk. One that does may count a whole page for each line of a log.
"""

UPLOAD, UPLOAD_RATIO = 64 * 1024, 4
"""An upload sends so many bytes, and so many times what it receives. In a collective, a worker does both alike."""

_FLUSHES = {
    "x86_64": {3, 26, 74, 75, 82, 162, 264, 277, 306, 316},
    "aarch64": {38, 57, 81, 82, 83, 84, 227, 267, 276},
}.get(os.uname().machine, set())
"""The system calls in which NFS and mounted buckets send a file: ``close``, and all like ``fsync`` or ``rename``."""

_WRITES = {"x86_64": {1, 18, 20, 296, 328}, "aarch64": {64, 66, 68, 70, 287}}.get(os.uname().machine, set())
"""The kinds of ``write``."""

_NO_FILE = re.compile(r"[^/]|/(proc/|sys/|memfd:|dev/(?!shm/))|.* \(deleted\)$")
_POSITION_AND_FLAGS = re.compile(rb"pos:\s*(\d+)\s+flags:\s*([0-7]+)")


class Saves:
    """Watches the processes of one worker, from its first :meth:`look` on."""

    def __init__(self) -> None:
        self.last = -math.inf
        """When they were last seen to save."""
        self.advanced_at: dict[int, float] = {}
        """By process: when it last got further in a file."""
        self._looked_at = self._window_began = -math.inf
        self._old_paths: set[str] | None = None
        """Those that were open at the first look. A log that is not appended to is among them."""
        self._positions: dict[tuple[int, str], int] = {}
        self._counters: dict[int, tuple[int, ...]] = {}
        """By process, at the start of the window."""
        self._traffic, self._carried = Traffic(), Bytes()

    def is_due(self, now: float) -> bool:
        """Whether a look would find anything new."""
        return now >= self._looked_at + INTERVAL

    def look(self, pids: Collection[int], now: float, connections: Connections) -> None:
        """Bring the times up to date."""
        is_first, self._looked_at = self._old_paths is None, now
        files = {pid: _written_files(pid) for pid in pids}
        signs = [self._use_files(files, now), self._write_much(pids, now, None if is_first else connections)]
        # Most workers end within the first interval after SIGTERM, so the first look reads as little as it can.
        if any(signs) or (not is_first and any(_is_sending_file(pid, files[pid]) for pid in pids)):
            self.last = now

    def _use_files(self, files: dict[int, dict[int, tuple[str, int]]], now: float) -> bool:
        before = self._positions
        self._positions = {(pid, path): at for pid, own in files.items() for path, at in own.values()}
        paths = {path for _, path in self._positions}
        self._old_paths = paths if self._old_paths is None else self._old_paths & paths
        advanced = {pid: now for (pid, path), at in self._positions.items() if before.get((pid, path), at) != at}
        self.advanced_at |= advanced
        return bool(advanced or paths - self._old_paths)

    def _write_much(self, pids: Iterable[int], now: float, connections: Connections | None) -> bool:
        counters = {pid: processes.read_io(pid, b"write_bytes", b"wchar") for pid in pids}
        is_first = self._window_began == -math.inf
        before = {pid: self._counters.get(pid, counters[pid] if is_first else (0, 0)) for pid in counters}
        to_disk, anywhere = (sum(counters[pid][kind] - before[pid][kind] for pid in counters) for kind in (0, 1))
        carried = [self._carried, *(self._traffic.look(counters, connections).values() if connections else ())]
        sent, received = self._carried = Bytes(*map(sum, zip(*carried, strict=True)))
        uploads = sent >= max(UPLOAD, UPLOAD_RATIO * received)
        is_much = uploads or min(to_disk, anywhere) >= SOME or max(to_disk, anywhere) >= MUCH
        if is_much or now >= self._window_began + WINDOW:
            self._counters, self._carried, self._window_began = counters, Bytes(), now
        return is_much


def _written_files(pid: int) -> dict[int, tuple[str, int]]:
    """By descriptor: path and position of the files that are open for writing, without the output and the logs."""
    links, found = processes.open_files(pid), {}
    for number, path in links.items():
        if path in (links.get(1), links.get(2)) or _NO_FILE.match(path):
            continue
        if info := _POSITION_AND_FLAGS.match(processes.read(f"{pid}/fdinfo/{number}")):
            flags = int(info[2], 8)
            if flags & (os.O_WRONLY | os.O_RDWR) and not flags & os.O_APPEND:
                found[number] = path, int(info[1])
    return found


def _is_sending_file(pid: int, written: Collection[int]) -> bool:
    """Whether a thread waits for the file system. No counter moves meanwhile, and in ``close()`` no file is open."""
    for thread in processes.list_numbers(f"{pid}/task"):
        call, first, *_ = [*processes.read(f"{pid}/task/{thread}/syscall").split(), b"", b""]
        if call.isdigit() and (int(call) in _FLUSHES or (int(call) in _WRITES and int(first, 16) in written)):
            return True
    return bool(written) and processes.odd_state(pid) == processes.IN_KERNEL  # not every system tells the calls
