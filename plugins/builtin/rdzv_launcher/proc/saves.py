"""Finds out whether processes save: they write a file, wait until their file system has sent it, or upload.

It reads only ``/proc``, so a file server that hangs cannot block it. CPU time says nothing, because CUDA spins while it
waits. A log says nothing either: a thread may write one while its worker hangs.

A node may have a million descriptors and thousands of threads. So each look reads the counters of each process, and
more only when that is worth it.
"""

from __future__ import annotations

import math
import os
import re
import stat
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import NamedTuple

from rdzv_launcher.proc import processes
from rdzv_launcher.proc.traffic import Bytes, Connections, Traffic

INTERVAL = 0.2
"""Seconds between two looks."""

DESCRIPTORS_PER_SECOND, THREADS_PER_SECOND = 5000, 1000
"""Of each process, at most so many are read. A larger process is left out of some looks."""

FEW_DESCRIPTORS = 512
"""A program with at most so many is read at the first look."""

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


class _File(NamedTuple):
    path: str
    position: int


class _Written(NamedTuple):
    """The kernel's two counts of the bytes that a process has written."""

    to_disk: int = 0
    anywhere: int = 0


class _Process:
    """What is known of the files and the threads of one process."""

    def __init__(self, pid: int, written: _Written, now: float, *, is_old: bool) -> None:
        self._pid = pid
        self._is_old = is_old
        """It was there at the first look."""
        found = processes.stat(pid)
        self._is_fork = found is not None and found.is_fork

        self.files: dict[int, _File] | None = None
        """By descriptor: those that were open for writing when they were last read; None before that."""
        self.old_paths: set[str] = set()
        """Those that it had open at the first look. They are known once its files were read."""
        self._written = written
        """When the files were last read, or at the first look."""
        self._descriptors = processes.count_descriptors(pid)
        """Their number at that time."""
        self._next_read = -math.inf
        self._threads_read_at = now

    def may_have_other_files(self, written: _Written, *, is_first_look: bool) -> bool:
        """Whether its files are worth reading."""
        if is_first_look:  # most workers end within the first interval after SIGTERM
            return not self._is_fork and self._descriptors <= FEW_DESCRIPTORS

        has_only_inherited = self._is_fork and self._is_old
        if self.files is None and not has_only_inherited:
            return True
        return written != self._written or processes.count_descriptors(self._pid) != self._descriptors

    def read_files(self, written: _Written, now: float) -> dict[int, _File]:
        """Bring :attr:`files` up to date and return them, unless they were read too recently."""
        if self.files is not None and now < self._next_read:
            return self.files

        links = processes.open_files(self._pid)
        files = _written_files(self._pid, links)
        if self.files is None and self._is_old:
            self.old_paths = self._find_old_paths(files, written, len(links))

        self.files = files
        self._written = written
        self._descriptors = len(links)
        self._next_read = now + len(links) / DESCRIPTORS_PER_SECOND
        return files

    def _find_old_paths(self, files: Mapping[int, _File], written: _Written, descriptors: int) -> set[str]:
        """Return those of these files that were open at the first look."""
        if descriptors <= self._descriptors:
            return _paths(files)

        # A file that was opened since cannot have more bytes than the process has written since.
        new_bytes = written.anywhere - self._written.anywhere
        return {file.path for file in files.values() if file.position > new_bytes}

    def waits_for_file_system(self, now: float) -> bool:
        """Whether one of its threads waits for that. No counter moves meanwhile, and in ``close()`` no file is open."""
        if self._is_sending_file(self._pid):
            return True
        if self.files and processes.odd_state(self._pid) == processes.IN_KERNEL:  # not every system tells the calls
            return True

        if now < self._threads_read_at + processes.count_threads(self._pid) / THREADS_PER_SECOND:
            return False
        others = (thread for thread in processes.list_numbers(f"{self._pid}/task") if thread != self._pid)
        if any(self._is_sending_file(thread) for thread in others):
            return True
        self._threads_read_at = now
        return False

    def _is_sending_file(self, thread: int) -> bool:
        words = processes.read(f"{self._pid}/task/{thread}/syscall").split()
        if len(words) < 2 or not words[0].isdigit():  # it runs, or is in no call
            return False
        call, first_argument = int(words[0]), int(words[1], 16)
        if call in _WRITES:
            return _find_written_file(self._pid, first_argument) is not None
        return call in _FLUSHES


class Saves:
    """Watches the processes of one worker, from its first :meth:`look` on."""

    def __init__(self) -> None:
        self.last = -math.inf
        """When they were last seen to save."""
        self._looked_at = self._window_began = -math.inf
        self._processes: dict[int, _Process] = {}
        self._old_paths: set[str] = set()
        """Those that were open from the start. A log that is not appended to is among them."""
        self._written: dict[int, _Written] = {}
        """By process, at the start of the window."""
        self._traffic, self._carried = Traffic(), Bytes()

    def is_due(self, now: float) -> bool:
        """Whether a look would find anything new."""
        return now >= self._looked_at + INTERVAL

    def look(self, pids: Collection[int], now: float, connections: Connections) -> None:
        """Bring :attr:`last` up to date."""
        is_first = self._looked_at == -math.inf
        self._looked_at = now
        written = {pid: _Written(*processes.read_io(pid, b"write_bytes", b"wchar")) for pid in pids}
        self._processes = {pid: process for pid, process in self._processes.items() if pid in written}
        for pid in written.keys() - self._processes.keys():
            self._processes[pid] = _Process(pid, written[pid] if is_first else _Written(), now, is_old=is_first)

        uses_files = self._use_files(written, now, is_first=is_first)
        if is_first:
            self._begin_window(written, now)
            return
        writes_much = self._write_much(written, now, connections)
        if uses_files or writes_much or any(one.waits_for_file_system(now) for one in self._processes.values()):
            self.last = now

    def _use_files(self, written: Mapping[int, _Written], now: float, *, is_first: bool) -> bool:
        """Whether a process has got further in a file, or has a new one open."""
        has_advanced = False
        for pid, process in self._processes.items():
            before = process.files
            had_new_file = bool(_paths(before) - self._old_paths)  # no counter may show that it is closed again
            if not (had_new_file or process.may_have_other_files(written[pid], is_first_look=is_first)):
                continue
            files = process.read_files(written[pid], now)
            if before is not None:
                positions = dict(before.values())
                has_advanced |= any(positions.get(path, at) != at for path, at in files.values())
            else:
                self._old_paths |= process.old_paths

        open_paths = set().union(*(_paths(process.files) for process in self._processes.values()))
        self._old_paths &= open_paths
        return has_advanced or open_paths != self._old_paths

    def _write_much(self, written: Mapping[int, _Written], now: float, connections: Connections) -> bool:
        """Whether the processes have written or uploaded much in this window."""
        to_disk = anywhere = 0
        for pid, total in written.items():
            before = self._written.get(pid, _Written())
            to_disk += total.to_disk - before.to_disk
            anywhere += total.anywhere - before.anywhere
        for new in self._traffic.look(written.keys(), connections).values():
            self._carried = Bytes(self._carried.sent + new.sent, self._carried.received + new.received)

        uploads = self._carried.sent >= max(UPLOAD, UPLOAD_RATIO * self._carried.received)
        is_much = uploads or min(to_disk, anywhere) >= SOME or max(to_disk, anywhere) >= MUCH
        if is_much or now >= self._window_began + WINDOW:
            self._begin_window(written, now)
        return is_much

    def _begin_window(self, written: Mapping[int, _Written], now: float) -> None:
        self._written = dict(written)
        self._carried = Bytes()
        self._window_began = now


def _paths(files: Mapping[int, _File] | None) -> set[str]:
    return {file.path for file in files.values()} if files else set()


def _written_files(pid: int, links: Mapping[int, str]) -> dict[int, _File]:
    """Of these descriptors, return the files that are open for writing, without the output and the logs."""
    outputs = links.get(1), links.get(2)
    found = {}
    for number, path in links.items():
        if path in outputs or _NO_FILE.match(path) or _is_read_only(pid, number):
            continue
        if info := _POSITION_AND_FLAGS.match(processes.read(f"{pid}/fdinfo/{number}")):
            flags = int(info[2], 8)
            if flags & (os.O_WRONLY | os.O_RDWR) and not flags & os.O_APPEND:
                found[number] = _File(path, int(info[1]))
    return found


def _find_written_file(pid: int, number: int) -> _File | None:
    """Return the file of one descriptor, if it counts. A fork may block in a write before any counter has moved."""
    links = {}
    for each in (1, 2, number):
        with suppress(OSError):
            links[each] = os.readlink(f"/proc/{pid}/fd/{each}")
    return _written_files(pid, links).get(number)


def _is_read_only(pid: int, number: int) -> bool:
    """The permissions of a descriptor's link show that, for a third of the cost of its ``fdinfo``."""
    try:
        return not os.lstat(f"/proc/{pid}/fd/{number}").st_mode & stat.S_IWUSR
    except OSError:  # closed meanwhile
        return True
