"""torch makes a folder for the logs of each round. Without ``--log-dir``, only the newest ones are kept."""

from __future__ import annotations

import re
import shutil
import tempfile
from pathlib import Path

KEPT_ROUNDS = 10

_TEMPORARY = re.compile(r"torchelastic_\w{8}/[^/]+/attempt_\d+/\d+/error\.json")
"""Where a worker records its error if torch has chosen the folder. The second part is this launcher's own."""


def prune_temporary_logs(error_file: str) -> None:
    """Delete the folders of old rounds beside that of a worker's ``error_file``, unless the user has chosen them."""
    path, temporary = Path(error_file), tempfile.gettempdir()
    if not (path.is_relative_to(temporary) and _TEMPORARY.fullmatch(path.relative_to(temporary).as_posix())):
        return
    attempts = (folder for folder in path.parents[2].glob("attempt_*") if re.fullmatch(r"attempt_\d+", folder.name))
    for folder in sorted(attempts, key=lambda folder: int(folder.name.removeprefix("attempt_")))[:-KEPT_ROUNDS]:
        shutil.rmtree(folder, ignore_errors=True)
