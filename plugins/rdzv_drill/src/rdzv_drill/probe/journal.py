"""The file to which all processes of one start append their records, as lines of JSON."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

# The variables by which the drill instructs the probe.
JOURNAL = "RDZV_DRILL_JOURNAL"
IS_RESTART = "RDZV_DRILL_IS_RESTART"
GUARD_BEFORE = "RDZV_DRILL_GUARD_BEFORE"
INTERRUPT = "RDZV_DRILL_INTERRUPT"

GATE = ".gate"
"""The suffix of a file beside the journal. Its size is the last turn after which the job may continue."""


def pause(waited: float) -> None:
    """Sleep between two polls: briefly at first, so that fast steps stay fast."""
    time.sleep(min(0.0005 + waited / 4, 0.02))


class Journal:
    """Opens the file for each line: a program may close descriptors that it does not know."""

    def __init__(self, path: str) -> None:
        self._path = path

    def greet(self) -> None:
        """Say that this process has the probe. It imports nothing, because each Python of the job does it."""
        self._append(f'["hello", {os.getpid()}]')

    def write(self, kind: str, value: Any) -> None:
        """Append a record."""
        import json

        self._append(json.dumps([kind, value], default=vars))

    def await_gate(self, turn: int) -> None:
        """Wait until the drill lets the job continue after this update. It may kill the job instead."""
        began = time.monotonic()
        while os.path.getsize(self._path + GATE) < turn:
            pause(time.monotonic() - began)

    def await_kill(self) -> None:
        """Hold this thread for good."""
        while True:
            time.sleep(60)

    @contextmanager
    def catching(self) -> Iterator[None]:
        """Report an error of the probe to the drill, and keep it from the program."""
        try:
            yield
        except Exception as error:
            self.write("trouble", f"{type(error).__name__}: {error}".partition("\n")[0])

    def _append(self, line: str) -> None:
        with suppress(OSError):
            descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND)
            try:
                os.write(descriptor, f"{line}\n".encode())  # one write, so that no other line comes between
            finally:
                os.close(descriptor)
