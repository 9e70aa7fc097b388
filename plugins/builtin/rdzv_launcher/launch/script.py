"""The checksum of the file that the workers run. Files that it imports are not read."""

from __future__ import annotations

import os
import threading
import zlib
from contextlib import suppress
from itertools import pairwise
from typing import Any

MOST_BYTES = 4 * 1024 * 1024
"""Of a larger program, only so much is read."""

_OPTIONS_WITH_VALUE = ("-W", "-X")


class Script:
    """Reads the file in a thread that nobody waits for, because its file server may hang."""

    def __init__(self, path: str) -> None:
        self._path = path
        self.name = os.path.basename(path).encode("ascii", "replace").decode()
        self.checksum = ""
        """As of the last read that has ended; empty if there is none."""
        self._reader: threading.Thread | None = None

    def read_again(self) -> None:
        """Begin to read, unless the last read still waits."""
        if self._path and not (self._reader and self._reader.is_alive()):
            self._reader = threading.Thread(target=self._read, name="rdzv-script", daemon=True)
            self._reader.start()

    def _read(self) -> None:
        if not os.path.isfile(self._path):  # what we read from a pipe, the workers would lack
            return
        with suppress(OSError), open(self._path, "rb") as file:
            text = file.read(MOST_BYTES)
            if not text.startswith(b"\x7fELF"):  # a program such as bash, whose builds may differ
                self.checksum = f"{zlib.crc32(text):08x}"


def find_script(spec: Any) -> str:
    """Return the path of what torch's ``WorkerSpec`` runs; empty for a function. It touches no file."""
    name = spec.get_entrypoint_name()
    if not name.startswith("python") and name != "run_script_path":
        return spec.entrypoint if isinstance(spec.entrypoint, str) else ""

    for before, word in pairwise(["", *map(str, spec.args)]):
        if before == "-c":
            break
        if before == "-m":
            return f"{word.replace('.', '/')}.py"  # only found below the working directory
        if not word.startswith("-") and before not in _OPTIONS_WITH_VALUE:
            return word
    return ""
