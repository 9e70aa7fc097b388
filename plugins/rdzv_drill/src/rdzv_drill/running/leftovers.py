"""Keeps track of the checkpoints that the job writes. The real job would resume from them."""

from __future__ import annotations

import os
import zipfile
from contextlib import suppress

from rdzv_drill.judging.findings import Leftover
from rdzv_drill.probe import guesses
from rdzv_drill.probe.files import is_copy_for_bucket


class Leftovers:
    """The files that the job has written in all its starts, under their latest names."""

    def __init__(self) -> None:
        self._cut_size_by_path: dict[str, int | None] = {}
        """Each file, with the size that an interruption has left. A later save may repair it unseen."""
        self.urls: set[str] = set()
        """What our ``Checkpoints`` has put into a bucket."""

    def note_write(self, path: str, *, is_interrupted: bool = False) -> None:
        """The job writes this file."""
        self._cut_size_by_path[path] = os.path.getsize(path) if is_interrupted and os.path.isfile(path) else None

    def note_rename(self, old: str, new: str) -> None:
        """The job renames a file or a folder."""
        if old in self._cut_size_by_path:
            moved = [old]
        else:
            moved = [path for path in self._cut_size_by_path if path.startswith(old + os.sep)]
        for path in moved:
            self._cut_size_by_path[new + path.removeprefix(old)] = self._cut_size_by_path.pop(path)

    def existing(self) -> tuple[Leftover, ...]:
        """Return the files and URLs that are still there."""
        files = [
            Leftover(path=path, is_damaged=size == os.path.getsize(path) or _is_truncated(path))
            for path, size in sorted(self._cut_size_by_path.items())
            if os.path.isfile(path) and not is_copy_for_bucket(path)
        ]
        return (*files, *(Leftover(path=url, is_damaged=False) for url in sorted(self.urls)))


def _is_truncated(path: str) -> bool:
    """``torch.save()`` writes a zip archive, whose index comes last."""
    with suppress(OSError, zipfile.BadZipFile), open(path, "rb") as file:
        should_be_archive = file.read(2) == b"PK" and not path.endswith(guesses.SHARD_SUFFIX)
        return should_be_archive and not zipfile.is_zipfile(file)
    return False
