"""Finds out whether processes write files, as they do in a save.

It reads only ``/proc``, so a file server that hangs cannot block it. CPU time says nothing, because CUDA spins while it
waits. A log says nothing either: a thread may write one while its worker hangs.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from rdzv_core.torchrun.proc import processes

INTERVAL = 0.2
"""Seconds between two looks. One look may read thousands of links."""

WINDOW = 2.0
"""Seconds in which the next two amounts must be written."""

SOME, MUCH = 16 * 1024, 256 * 1024
"""Bytes that show a save although no file was seen open: some in both counts of the kernel, or much in one.

Not every file system counts what goes to its disk. One that does may count a whole page for each line of a log.
"""

_NO_FILE = re.compile(r"[^/]|/(proc|sys|memfd:|dev/(?!shm/))|.* \(deleted\)$")
_POSITION_AND_FLAGS = re.compile(rb"pos:\s*(\d+)\s+flags:\s*([0-7]+)")


class Writes:
    """Watches the processes of one worker, from its first :meth:`look` on."""

    def __init__(self) -> None:
        self.last = -math.inf
        """When they were last seen to write."""
        self._looked_at = self._window_began = -math.inf
        self._old_paths: set[str] | None = None
        """Those that were open at the first look. A log that is not appended to is among them."""
        self._positions: dict[tuple[int, str], int] = {}
        self._counters: dict[int, tuple[int, ...]] = {}
        """By process, at the start of the window."""

    def look(self, pids: Iterable[int], now: float) -> None:
        """Bring :attr:`last` up to date."""
        if now < self._looked_at + INTERVAL:
            return
        pids, self._looked_at = tuple(pids), now
        signs = self._use_files(pids), self._write_much(pids, now)
        if any(signs):
            self.last = now

    def _use_files(self, pids: Iterable[int]) -> bool:
        before, self._positions = self._positions, {(pid, path): at for pid in pids for path, at in _open_files(pid)}
        paths = {path for _, path in self._positions}
        self._old_paths = paths if self._old_paths is None else self._old_paths & paths
        has_moved = any(before.get(file, at) != at for file, at in self._positions.items())
        is_flushing = any(processes.odd_state(pid) == processes.IN_KERNEL for pid in {p for p, _ in self._positions})
        return has_moved or is_flushing or bool(paths - self._old_paths)

    def _write_much(self, pids: Iterable[int], now: float) -> bool:
        counters = {pid: _written(pid) for pid in pids}
        is_first = self._window_began == -math.inf
        before = {pid: self._counters.get(pid, counters[pid] if is_first else (0, 0)) for pid in counters}
        to_disk, anywhere = (sum(counters[pid][kind] - before[pid][kind] for pid in counters) for kind in (0, 1))
        is_much = min(to_disk, anywhere) >= SOME or max(to_disk, anywhere) >= MUCH
        if is_much or now >= self._window_began + WINDOW:
            self._counters, self._window_began = counters, now
        return is_much


def _open_files(pid: int) -> list[tuple[str, int]]:
    """Return path and position of the files that a process has open for writing, without its output and its logs."""
    found = []
    with suppress(OSError):
        links = {}
        for name in os.listdir(f"/proc/{pid}/fd"):
            with suppress(OSError):  # closed meanwhile
                links[name] = os.readlink(f"/proc/{pid}/fd/{name}")
        outputs = links.get("1"), links.get("2")
        for name, path in links.items():
            if path not in outputs and not _NO_FILE.match(path) and (at := _position_if_written(pid, name)) is not None:
                found.append((path, at))
    return found


def _position_if_written(pid: int, descriptor: str) -> int | None:
    with suppress(OSError):
        if found := _POSITION_AND_FLAGS.match(Path(f"/proc/{pid}/fdinfo/{descriptor}").read_bytes()):
            flags = int(found[2], 8)
            if flags & (os.O_WRONLY | os.O_RDWR) and not flags & os.O_APPEND:
                return int(found[1])
    return None


def _written(pid: int) -> tuple[int, ...]:
    """Return the bytes that a process has written to disks, and to anything."""
    return processes.read_io(pid, b"write_bytes", b"wchar")
