"""The file to which all processes of one start append their records, as lines of JSON."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

JOURNAL, LAST_STEP, IS_RESTART = "RDZV_DRILL_JOURNAL", "RDZV_DRILL_LAST_STEP", "RDZV_DRILL_IS_RESTART"
"""The variables by which the drill tells the probe where to write, and after which step to wait for the kill."""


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
