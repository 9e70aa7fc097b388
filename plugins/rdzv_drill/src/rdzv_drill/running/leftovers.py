"""Keeps track of the checkpoints that the job writes. The real job would resume from them."""

from __future__ import annotations

import os
import zipfile
from contextlib import suppress

from rdzv_drill.judging.findings import Leftover


class Leftovers:
    """Of all starts."""

    def __init__(self) -> None:
        self._cut_to: dict[str, int | None] = {}
        """Each file, with the size that an interruption has left. A later save may repair it unseen."""

    def note_write(self, path: str, *, is_interrupted: bool = False) -> None:
        """The job writes this file."""
        self._cut_to[path] = os.path.getsize(path) if is_interrupted and os.path.isfile(path) else None

    def note_rename(self, old: str, new: str) -> None:
        """The job renames a file or a folder."""
        known = self._cut_to
        for path in [old] if old in known else [path for path in known if path.startswith(old + os.sep)]:
            known[new + path.removeprefix(old)] = known.pop(path)

    def existing(self) -> tuple[Leftover, ...]:
        """Return the files that are still there."""
        return tuple(
            Leftover(path=path, is_damaged=size == os.path.getsize(path) or _is_truncated(path))
            for path, size in sorted(self._cut_to.items())
            if os.path.isfile(path)
        )


def _is_truncated(path: str) -> bool:
    """``torch.save()`` writes a zip archive, whose index comes last."""
    with suppress(OSError, zipfile.BadZipFile), open(path, "rb") as file:
        return file.read(2) == b"PK" and not path.endswith(".distcp") and not zipfile.is_zipfile(file)
    return False
