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

    # The path ends with attempt_N/LOCAL_RANK/FILE, and N counts the rounds.
    launcher_folder = path.parents[2]
    folders = [folder for folder in launcher_folder.glob("attempt_*") if re.fullmatch(r"attempt_\d+", folder.name)]
    folders.sort(key=lambda folder: int(folder.name.removeprefix("attempt_")))
    for folder in folders[:-KEPT_ROUNDS]:
        shutil.rmtree(folder, ignore_errors=True)


def cut_temporary_logs(printed_logs: Iterable[str]) -> None:
    """Cut these logs of a round that has ended to their last lines, unless the user has chosen their folder."""
    for path in map(Path, printed_logs):
        if _is_temporary(path):
            with suppress(OSError):
                _cut_to_end(path)


def _cut_to_end(path: Path) -> None:
    with path.open("r+b") as file:
        size = file.seek(0, os.SEEK_END)
        if size <= KEPT_BYTES:
            return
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
        usage = shutil.disk_usage(path.parent)
        has_log_folder = path.suffix == ".json"  # not so with --log-dir=/dev/null
        is_full = usage.total > 0 and usage.free < FULL_BYTES  # some file systems report no size
        if has_log_folder and is_full:
            folder = tempfile.gettempdir() if _is_temporary(path) else path.parent
            return (
                f"The folder {folder} is full, so workers can neither write their logs nor record their errors there. "
                "That may be the cause. Free some space, or pass torchrun a --log-dir with more room."
            )
    return ""


def _is_temporary(path: Path) -> bool:
    """Whether this file of a worker is in a folder that torch has chosen, and not the user."""
    root = tempfile.gettempdir()
    if not path.is_relative_to(root):
        return False
    return _TEMPORARY.fullmatch(path.relative_to(root).as_posix()) is not None
