"""The checksum of the file that the workers run. Files that it imports are not read."""

from __future__ import annotations

import os
import shutil
import threading
import zlib
from contextlib import suppress
from itertools import pairwise
from typing import Any

MOST_BYTES = 4 * 1024 * 1024
"""Of a larger program, only so much is read."""

_OPTIONS_WITH_VALUE = ("-W", "-X")
"""The word after one of these options of Python is not the script."""

_START_OF_BINARY = b"\x7fELF"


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
        if not self._path:  # the workers run a function
            return
        if self._reader is not None and self._reader.is_alive():
            return
        self._reader = threading.Thread(target=self._read, name="rdzv-script", daemon=True)
        with suppress(RuntimeError):  # no thread can be started, so the last checksum stays
            self._reader.start()

    def _read(self) -> None:
        if not os.path.isfile(self._path):  # what we read from a pipe, the workers would lack
            return
        with suppress(OSError), open(self._path, "rb") as file:
            content = file.read(MOST_BYTES)
            if not content.startswith(_START_OF_BINARY):  # the builds of a program such as bash may differ
                self.checksum = f"{zlib.crc32(content):08x}"


def is_interpreter(entrypoint_name: str) -> bool:
    """Whether the script is among the arguments of this entry point: Python, or torch's function for ``--run-path``."""
    return entrypoint_name.startswith("python") or entrypoint_name == "run_script_path"


def is_binary(command: str) -> bool:
    """Whether a command is a binary of Linux, and no script. False if it cannot be read."""
    with suppress(OSError), open(shutil.which(command) or "", "rb") as file:
        return file.read(len(_START_OF_BINARY)) == _START_OF_BINARY
    return False


def find_script(spec: Any) -> str:
    """Return the path of what torch's ``WorkerSpec`` runs; empty for a function. It touches no file."""
    if not is_interpreter(spec.get_entrypoint_name()):  # the entry point itself is the program, or a function
        return spec.entrypoint if isinstance(spec.entrypoint, str) else ""

    # Read Python's command line, up to the first word that is no option.
    words = ["", *map(str, spec.args)]  # the empty word gives the first argument a previous one
    for previous, word in pairwise(words):
        if previous == "-c":  # the code is in the command, and in no file
            return ""
        if previous == "-m":
            return f"{word.replace('.', '/')}.py"  # a guess, which is right if the module is in the working directory
        if not word.startswith("-") and previous not in _OPTIONS_WITH_VALUE:
            return word
    return ""
