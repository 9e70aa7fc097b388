"""Keeps copies of a job's folder in memory. Such a snapshot is what a kill at that moment would leave."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import NamedTuple

FOLDER = "run"
"""Where each job saves, within its working directory."""


class Entry(NamedTuple):
    path: str
    modified_at: int
    content: bytes | None
    """None for a folder."""


Snapshot = list[Entry]


class Snapshots:
    def __init__(self) -> None:
        self._contents: dict[tuple[int, int, int], bytes] = {}
        """By inode, time and size. Most files are the same as in the last snapshot."""

    def take(self, folder: str = FOLDER) -> Snapshot:
        if not os.path.isdir(folder):
            return []

        snapshot = [Entry(folder, os.stat(folder).st_mtime_ns, None)]
        for item in os.scandir(folder):
            if item.is_dir():
                snapshot += self.take(item.path)
            else:
                snapshot.append(self._read(item))
        return snapshot

    def _read(self, file: os.DirEntry) -> Entry:
        status = file.stat()
        key = (status.st_ino, status.st_mtime_ns, status.st_size)
        if key not in self._contents:
            self._contents[key] = Path(file).read_bytes()
        return Entry(file.path, status.st_mtime_ns, self._contents[key])


def restore(snapshot: Snapshot) -> None:
    """Replace the job's folder. The files get their old times, which show the newest checkpoint."""
    shutil.rmtree(FOLDER, ignore_errors=True)
    for entry in snapshot:
        if entry.content is None:
            os.mkdir(entry.path)
        else:
            Path(entry.path).write_bytes(entry.content)

    for entry in snapshot:
        os.utime(entry.path, ns=(entry.modified_at, entry.modified_at))
