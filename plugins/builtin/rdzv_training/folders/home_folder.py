"""Expands ``~`` in the folder of the checkpoints, as Lightning and Transformers do.

Release 0.1.23 did not expand it, and saved below a folder named ``~`` in the working directory. Those jobs must resume.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from pathlib import Path

from rdzv_training.folders import lookups

logger = logging.getLogger("rdzv_core.worker")


def expand_home(folder: str | os.PathLike[str]) -> Path:
    """Return the path with ``~`` expanded. The name of an unknown user stays as it is."""
    return Path(os.path.expanduser(folder))


# --- compatibility with the folders of release 0.1.23


def is_closed(folder: Path) -> bool:
    """Whether this user may not enter one of the folders above it, as when ``HOME`` belongs to another user."""
    try:
        folder.stat()
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


def find_unexpanded(folder: str | os.PathLike[str]) -> Path | None:
    """Return the folder that release 0.1.23 has created for a path with ``~``; None if there is none."""
    unexpanded = Path(folder)
    if unexpanded == expand_home(folder) or is_closed(unexpanded) or not lookups.is_folder(unexpanded):
        return None
    if unexpanded.resolve() == expand_home(folder).resolve():  # a user has linked "~" to the home folder
        return None
    return unexpanded.absolute()  # or a trainer would expand it


def choose_folder(folder: str | os.PathLike[str], latest_step: Callable[[Path], int | None]) -> Path:
    """Return the expanded folder, unless the unexpanded folder has a later checkpoint.

    Args:
        folder: The path that the script has passed.
        latest_step: Returns the step of the checkpoint to resume from in a folder, or None.
    """
    expanded = expand_home(folder)
    unexpanded = find_unexpanded(folder)
    if unexpanded is None:
        return expanded

    old_step = latest_step(unexpanded)
    if old_step is None:
        return expanded

    can_list_expanded = not is_closed(expanded) and lookups.is_folder(expanded)
    step = latest_step(expanded) if can_list_expanded else None
    if step is not None and step >= old_step:
        # Another job may have saved there: "~" used to mean a different folder for each working directory.
        logger.warning(
            "Using %s at step %d, and not %s, where an earlier release has saved step %d. "
            "If both are from this job, delete the latter.",
            expanded,
            step,
            unexpanded,
            old_step,
        )
        return expanded

    logger.warning(
        "Using %s, where an earlier release has saved. To use %s, stop the job, and move the checkpoints there.",
        unexpanded,
        expanded,
    )
    return unexpanded
