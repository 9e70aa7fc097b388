"""Chooses the moment of a kill during a save, by the files that this process has read to resume."""

from __future__ import annotations

import os
import re
from contextlib import suppress


class Targets:
    """Only files count that the previous start has written while it trained: between these two times."""

    def __init__(self, since: float, until: float) -> None:
        self._since, self._until = since, until
        self.pending: dict[str, float] = {}
        """The files that the save has still to replace, with their times."""
        self._has_replaced = False

    def note_read(self, path: str) -> None:
        """The script opens this file."""
        with suppress(OSError):
            is_data = os.path.isfile(path) and os.path.getsize(path) and not path.endswith(".pyc")
            if is_data and self._since < (changed := os.path.getmtime(path)) < self._until:
                self.pending[os.path.realpath(path)] = changed

    def is_hit(self, path: str, *, tears_tensors: bool = False) -> bool:
        """Note that the script writes a file, or renames something to this path. Return whether to kill it there.

        The kill hits tensors that are overwritten in place, the file after a replaced one, or else the last file.
        """
        path, pending, has_replaced = os.path.realpath(path), self.pending, self._has_replaced
        if found := [one for one in pending if is_within(one, path)]:
            self._has_replaced = True
        elif found := [one for one in pending if is_within(re.sub(r"\d+", "0", one), re.sub(r"\d+", "0", path))]:
            found += [one for one in pending if pending[one] < pending[found[0]]]  # native code may have written them
            tears_tensors = False
        self.pending = {one: changed for one, changed in pending.items() if one not in found}
        return bool(found) and (tears_tensors or has_replaced or not self.pending)

    def is_hit_by_rename(self, old: str, new: str) -> bool:
        """To rotate old files is no save. A rename to another file system fails, and ``shutil.move()`` then copies."""
        source = os.stat(old)
        is_save = source.st_mtime > self._until and source.st_dev == os.stat(os.path.dirname(new)).st_dev
        return is_save and self.is_hit(new)


def is_within(path: str, other: str) -> bool:
    """Whether a path is the other one, or lies below it."""
    return (path + os.sep).startswith(other + os.sep)
