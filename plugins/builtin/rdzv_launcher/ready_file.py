"""The option ``ready_file``: a file that exists while this node is a member of a round."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from stat import S_ISREG

from rdzv_core.events import Event, EventSink, NodeJoining, NodeLeft, RoundCompleted
from rdzv_core.options import OptionError
from rdzv_core.text import show


def keep_ready_file(name: str) -> EventSink:
    """Return an observer that creates and deletes the file.

    Raises:
        OptionError: The file cannot be created, or holds data.
    """
    path = Path(name).expanduser().absolute()
    if not os.path.isdir(path.parent) or not os.access(path.parent, os.W_OK | os.X_OK):
        raise OptionError([f"Option 'ready_file': the folder of {show(name)} is missing or not writable."])
    with suppress(FileNotFoundError):
        if not S_ISREG((found := path.lstat()).st_mode) or found.st_size:
            raise OptionError([f"Option 'ready_file': {show(name)} exists, and would be deleted. Choose a new name."])
        path.unlink()  # of a launcher that was killed

    def observe(event: Event) -> None:
        if isinstance(event, RoundCompleted):
            path.touch()
        elif isinstance(event, NodeJoining | NodeLeft):
            path.unlink(missing_ok=True)

    return observe
