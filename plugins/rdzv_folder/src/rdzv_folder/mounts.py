"""Finds out which kind of file system holds a folder."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

MOUNTS = Path("/proc/self/mounts")
LOCAL = frozenset({"btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "ramfs", "tmpfs", "xfs", "zfs"})
NFS = frozenset({"nfs", "nfs4"})
BUCKETS = frozenset({"blobfuse", "blobfuse2", "gcsfuse", "geesefs", "goofys", "mountpoint-s3", "rclone", "s3fs"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Mount:
    """A mounted file system."""

    kind: str = "unknown"
    """Such as ``nfs4``. For FUSE, the name of its program."""
    options: frozenset[str] = frozenset()

    @property
    def is_local(self) -> bool:
        """Other machines see it only if this one exports it."""
        return self.kind in LOCAL

    @property
    def is_nfs(self) -> bool:
        """Of any version."""
        return self.kind in NFS

    @property
    def defect(self) -> str | None:
        """Why nodes must not meet here, and what to do."""
        if self.kind in BUCKETS:
            return f"it is a mounted bucket ({self.kind}), where a rename is not atomic. Use a file system such as NFS"
        if self.is_nfs and "nocto" in self.options:
            return "it is mounted with 'nocto', which hides what other nodes write. Mount it without that option"
        return None


def find_mount(folder: str) -> Mount:
    """Return the file system of a folder, which need not exist."""
    path, found, longest = Path(os.path.realpath(folder)), Mount(), 0
    with suppress(OSError):
        for line in MOUNTS.read_bytes().splitlines():
            source, point, kind, options = map(_unescape, line.split(b" ")[:4])
            if len(point) >= longest and path.is_relative_to(point):
                kind = source if kind == "fuse" else kind.removeprefix("fuse.")
                found, longest = Mount(kind=kind, options=frozenset(options.split(","))), len(point)
    return found


def _unescape(field: bytes) -> str:
    return os.fsdecode(re.sub(rb"\\([0-3][0-7]{2})", lambda code: bytes([int(code[1], 8)]), field))
