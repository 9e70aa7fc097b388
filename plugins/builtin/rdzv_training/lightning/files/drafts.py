"""Writes the checkpoint files of Lightning. Each is written as a *draft*, and renamed when it is complete."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO
from uuid import uuid4

from rdzv_training.trainers.shared_folder import list_folder

_DRAFT_NAME = re.compile(r"checkpoint(\.[0-9a-f]{32})?\.draft")
"""The recipe of release 0.1.22 leaves a draft without the random part."""


def find_drafts(folder: Path) -> list[Path]:
    """Return the drafts of all workers, dead or alive."""
    return [path for path in list_folder(folder) if _DRAFT_NAME.fullmatch(path.name)]


def write_atomically(path: Path, write: Callable[[BinaryIO], object]) -> None:
    """Let ``write`` fill a draft, and rename the draft to ``path`` when it is on the disk."""
    path.parent.mkdir(parents=True, exist_ok=True)

    # With a shared name, a replaced rank 0 that wakes up would publish the half-written draft of the live job.
    draft = path.with_name(f"checkpoint.{uuid4().hex}.draft")
    try:
        with draft.open("wb") as file:
            write(file)
            file.flush()
            os.fsync(file.fileno())
        _publish(draft, path)
    except BaseException:
        draft.unlink(missing_ok=True)
        raise


def _publish(draft: Path, path: Path) -> None:
    try:
        draft.replace(path)
    except FileNotFoundError as error:
        raise RuntimeError(
            f"The checkpoint {path} was not saved, because its draft was deleted. A training deletes all drafts when "
            "it starts, so this worker was probably replaced. If two jobs share the folder, give each its own."
        ) from error
