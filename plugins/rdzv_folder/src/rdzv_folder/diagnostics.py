"""The checks of ``rdzv doctor``. Its trial run also finds a folder that is read-only, or over its quota."""

from __future__ import annotations

import os
from collections.abc import Iterator

from rdzv_core import Finding

from .files import Files
from .mounts import Mount

_MIB = 2**20
LITTLE_SPACE = 100 * _MIB
"""Bytes."""

UNTESTED = (
    "This type was not tested. It must rename folders atomically, and show each change to all nodes at once. "
    "A mounted bucket does not: use a file system such as NFS instead."
)


def doubt_on_sharing(folder: str, mount: Mount) -> str:
    """Say why a node may be alone in its folder."""
    if mount.is_local:
        return (
            f"The folder {folder} is on a local file system ({mount.kind}). It is not shared with other machines, "
            "unless this machine exports it. If all nodes run on this machine, check that they use this same folder."
        )
    return f"Is the folder {folder} ({mount.kind}) shared with the other nodes?"


def describe_mount(folder: str, mount: Mount) -> str:
    """Name the file system of a folder."""
    return f"The folder {folder} is on a file system of the type {mount.kind}."


def examine(files: Files, nodes: int) -> Iterator[Finding]:
    """Check the kind of the file system, and its free space."""
    files.make_root()
    yield _check_kind(files.root, files.mount, nodes)

    disk = os.statvfs(files.root)
    free = disk.f_bavail * disk.f_frsize  # the blocks that a user may fill, times their size
    text = f"The file system has {free // _MIB:,} MiB free."
    if free < LITTLE_SPACE:
        yield Finding(level="warning", check="space", text=text, advice="No round can form while the disk is full.")
    else:
        yield Finding(level="ok", check="space", text=text)


def _check_kind(folder: str, mount: Mount, nodes: int) -> Finding:
    if mount.is_local and nodes > 1:
        advice = "Choose a folder that all nodes mount. With --peer on two nodes, this command tests that."
        return Finding(level="warning", check="folder", text=doubt_on_sharing(folder, mount), advice=advice)
    if mount.is_tested:
        return Finding(level="ok", check="folder", text=describe_mount(folder, mount))
    return Finding(level="warning", check="folder", text=describe_mount(folder, mount), advice=UNTESTED)
