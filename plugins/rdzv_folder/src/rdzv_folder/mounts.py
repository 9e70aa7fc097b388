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
CEPH = frozenset({"ceph", "ceph-fuse"})
TESTED = LOCAL | NFS | CEPH | {"cifs", "glusterfs", "juicefs", "mfs", "moosefs", "seaweedfs", "smb3"}

GCSFUSE_SIZE = 2**33, 2**50
"""The blocks and inodes that gcsfuse reports for each bucket. GKE mounts it under the bucket's name, not its own."""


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
    def is_ceph(self) -> bool:
        """With the kernel's client, or with FUSE."""
        return self.kind in CEPH

    @property
    def is_tested(self) -> bool:
        """Nodes are known to meet on this kind."""
        return self.kind in TESTED

    @property
    def defect(self) -> str | None:
        """Why nodes must not meet here, and what to do."""
        if self.kind in BUCKETS:
            return f"it is a mounted bucket ({self.kind}), where a rename is not atomic. Use a file system such as NFS"
        if self.kind == "sshfs":
            return "it is mounted with sshfs, which shows changes too late. Use a file system such as NFS"
        if self.is_nfs and "nocto" in self.options:
            return "it is mounted with 'nocto', which hides what other nodes write. Mount it without that option"
        return None


def find_mount(folder: str) -> Mount:
    """Return the file system of a folder, which need not exist."""
    path, mounts = Path(os.path.realpath(folder)), []
    with suppress(OSError):
        mounts = [[*map(_unescape, line.split(b" ")[:4])] for line in MOUNTS.read_bytes().splitlines()]
    above = [mount for mount in reversed(mounts) if path.is_relative_to(mount[1])]  # a later one covers an earlier one
    if not above:
        return Mount()
    source, point, kind, options = max(above, key=lambda mount: len(mount[1]))
    if kind == "fuse":  # the source is PROGRAM, PROGRAM#SERVER, or any other text
        kind = "gcsfuse" if _has_size_of_gcsfuse(point) else source.partition("#")[0]
    return Mount(kind=kind.removeprefix("fuse."), options=frozenset(options.split(",")))


def _has_size_of_gcsfuse(point: str) -> bool:
    with suppress(OSError):
        disk = os.statvfs(point)
        return (disk.f_blocks, disk.f_files) == GCSFUSE_SIZE
    return False


def _unescape(field: bytes) -> str:
    return os.fsdecode(re.sub(rb"\\([0-3][0-7]{2})", lambda code: bytes([int(code[1], 8)]), field))
