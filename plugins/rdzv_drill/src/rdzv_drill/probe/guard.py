"""Stops the job before it overwrites or deletes a checkpoint that is older than the drill."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

from .files import is_checkpoint, is_named_for_tensors, path_of
from .journal import Journal


class Guard:
    """Protects the checkpoints that were last changed before a time, in nanoseconds. It needs no torch."""

    def __init__(self, journal: Journal, before: int) -> None:
        self._journal, self._before, self._project = journal, before, os.getcwd()

    def check(self, path: str, *, is_save: bool = False) -> None:
        """Return only if the file may be destroyed. What a save replaces is a checkpoint, whatever its name."""
        with suppress(OSError, ValueError):
            is_old = min(os.stat(path).st_mtime_ns, os.lstat(path).st_mtime_ns) < self._before
            if is_old and ((is_save and os.path.getsize(path)) or is_checkpoint(path, self._before, self._project)):
                self._journal.write("guarded", path)
                self._journal.await_kill()

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """The hook for Python's audit events, which come before the action."""
        if event == "os.truncate" or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)):
            path = path_of(arguments[0])
            if event != "open" or not arguments[2] & os.O_APPEND or is_named_for_tensors(path):
                self.check(path)
        elif event == "os.remove":
            self.check(path_of(*arguments))
        elif event == "os.rename":
            self.check(path_of(*arguments[1::2]))
        elif event == "shutil.rmtree":  # check all files before the first one goes
            for folder, folders, names in os.walk(path_of(*arguments)):
                for name in names + [one for one in folders if os.path.islink(os.path.join(folder, one))]:
                    self.check(os.path.join(folder, name))
