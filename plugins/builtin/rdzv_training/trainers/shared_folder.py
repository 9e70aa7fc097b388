"""Finds and lists the folder of the checkpoints."""

from __future__ import annotations

import os
from pathlib import Path

from rdzv_training.buckets.objects import is_url
from rdzv_training.folders.home_folder import expand_home, find_unexpanded, is_closed
from rdzv_training.folders.mounts import SEE_BUCKETS, Mount, create_folder


def local_folder(folder: str | os.PathLike[str]) -> Path:
    """Return the folder that a trainer makes of this path. Reject a URL, which ``Path`` would take for a local path."""
    if is_url(folder):
        raise ValueError(
            f"The checkpoint folder is a URL. Pass the path of a folder that all nodes have mounted. {SEE_BUCKETS}"
        )

    # Release 0.1.23 did not expand "~", and saved below a folder of that name. If this user may not enter the home
    # folder, go on in that old folder, if it exists.
    expanded = expand_home(folder)
    if is_closed(expanded):
        return find_unexpanded(folder) or expanded
    return expanded


def refresh_listing(folder: Path) -> Mount:
    """On FUSE, create the folder, and make its next listing fresh. Return the folder's mount."""
    mount = Mount(folder)
    if mount.is_fuse:
        create_folder(folder, parents=True)
        mount.refresh(folder)
    return mount


def list_folder(folder: Path) -> list[Path]:
    """Return the entries of the folder by name, and create the folder if it is missing."""
    # NFS may remember that the folder was missing. The attempt to create it makes the client ask the server.
    create_folder(folder, parents=True)

    # glob() would take an unreadable folder for an empty folder, and the training would start over.
    return sorted(folder.iterdir())
