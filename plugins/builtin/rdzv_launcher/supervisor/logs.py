"""torch makes a folder for the logs of each round. Without ``--log-dir``, they must not fill the temporary folder."""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

KEPT_ROUNDS = 10

KEPT_BYTES = 64 * 1024
"""Of a log that was printed, so much of its end is kept."""

FULL_BYTES = 64 * 1024
"""A folder with less room than this is full."""

_TEMPORARY = re.compile(r"torchelastic_\w{8}/[^/]+/attempt_\d+/\d+/[^/]+")
"""A file of a worker, if torch has chosen the folder. The second part is this launcher's own."""


def prune_temporary_logs(error_file: str) -> None:
    """Delete the folders of old rounds beside that of a worker's ``error_file``, unless the user has chosen them."""
    path = Path(error_file)
    if not _is_temporary(path):
        return
    attempts = (folder for folder in path.parents[2].glob("attempt_*") if re.fullmatch(r"attempt_\d+", folder.name))
    for folder in sorted(attempts, key=lambda folder: int(folder.name.removeprefix("attempt_")))[:-KEPT_ROUNDS]:
        shutil.rmtree(folder, ignore_errors=True)


def cut_temporary_logs(printed_logs: Iterable[str]) -> None:
    """Cut these logs of a round that has ended to their last lines, unless the user has chosen their folder."""
    for path in filter(_is_temporary, map(Path, printed_logs)):
        with suppress(OSError), path.open("r+b") as file:
            if (size := file.seek(0, os.SEEK_END)) > KEPT_BYTES:
                file.seek(size - KEPT_BYTES)
                end = file.read(KEPT_BYTES)

                # In place, because a full folder has no room for a copy.
                file.seek(0)
                file.write(end)
                file.truncate()


def describe_full_folder(error_file: str) -> str:
    """Say that the folder for a worker's logs and its ``error_file`` is full; nothing if it has room."""
    path = Path(error_file)
    with suppress(OSError):
        room = shutil.disk_usage(path.parent)
        if path.suffix == ".json" and room.total and room.free < FULL_BYTES:  # some file systems report no size
            folder = tempfile.gettempdir() if _is_temporary(path) else path.parent
            return (
                f"The folder {folder} is full, so workers can neither write their logs nor record their errors there. "
                "That may be the cause. Free some space, or pass torchrun a --log-dir with more room."
            )
    return ""


def _is_temporary(path: Path) -> bool:
    temporary = tempfile.gettempdir()
    return path.is_relative_to(temporary) and _TEMPORARY.fullmatch(path.relative_to(temporary).as_posix()) is not None
