"""Looks for the files of checkpoints, and raises if the file system cannot answer.

``Path.exists()``, ``is_dir()`` and ``glob()`` take each error for a missing file. A resume would then silently omit it.
"""

from __future__ import annotations

import stat
from pathlib import Path


def exists(path: Path) -> bool:
    """Whether there is a file or a folder at this path."""
    return _read_mode(path) is not None


def is_folder(path: Path) -> bool:
    """Whether there is a folder at this path."""
    mode = _read_mode(path)
    return mode is not None and stat.S_ISDIR(mode)


def list_below(folder: Path) -> list[Path]:
    """Return the files in a folder and in its subfolders; none if the folder is missing. A link counts as a file."""
    return [parent / name for parent, _, names in folder.walk(on_error=_raise_unless_missing) for name in names]


def _read_mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except OSError as error:
        _raise_unless_missing(error)
        return None


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError | NotADirectoryError):
        raise error
