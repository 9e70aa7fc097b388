"""Finds out which kind of file system holds a folder."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

MOUNTS = Path("/proc/self/mounts")
LOCAL = frozenset({"btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "ramfs", "tmpfs", "xfs", "zfs"})
NFS = frozenset({"nfs", "nfs4"})
BUCKETS = frozenset({"blobfuse", "blobfuse2", "gcsfuse", "geesefs", "goofys", "mountpoint-s3", "rclone", "s3fs"})
CEPH = frozenset({"ceph", "ceph-fuse"})
TESTED = LOCAL | NFS | CEPH | {"cifs", "glusterfs", "juicefs", "mfs", "moosefs", "seaweedfs", "smb3"}

GCSFUSE_SIZE = 2**33, 2**50
"""The numbers of blocks and of inodes that gcsfuse reports for every bucket.

They identify gcsfuse on GKE, where the table of mounts has the name of the bucket instead of the program's.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Mount:
    """A mounted file system.

    It is found by its path, in ``/proc/self/mounts``. Checkpoints have their own, in ``rdzv_training.folders.mounts``.
    """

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


class _MountLine(NamedTuple):
    """The first fields of a line of ``/proc/self/mounts``."""

    source: str
    point: str
    kind: str
    options: str


def find_mount(folder: str) -> Mount:
    """Return the file system of a folder, which need not exist."""
    path = Path(os.path.realpath(folder))
    enclosing = [line for line in _read_mounts() if path.is_relative_to(line.point)]
    if not enclosing:  # as when the table of mounts cannot be read
        return Mount()

    # The mount with the longest path holds the folder. Of two with the same path, the later one hides the earlier one.
    # max() returns the first of equals, hence reversed().
    mount = max(reversed(enclosing), key=lambda line: len(line.point))
    kind = mount.kind
    if kind == "fuse":
        # The type does not name the FUSE program. The source mostly does, as PROGRAM or PROGRAM#SERVER.
        # But for gcsfuse the source may be the name of the bucket. So gcsfuse is recognized by its size instead:
        # it reports the same fixed size for every bucket.
        kind = "gcsfuse" if _has_size_of_gcsfuse(mount.point) else mount.source.partition("#")[0]

    # Other FUSE mounts have the program in their type, as in "fuse.sshfs".
    return Mount(kind=kind.removeprefix("fuse."), options=frozenset(mount.options.split(",")))


def _read_mounts() -> list[_MountLine]:
    try:
        lines = MOUNTS.read_bytes().splitlines()
    except OSError:
        return []

    mounts = []
    for line in lines:
        # A line looks like "server:/export /shared nfs4 rw,hard 0 0". The numbers at its end are not needed.
        escaped_fields = line.split(b" ")[: len(_MountLine._fields)]
        if len(escaped_fields) < len(_MountLine._fields):
            continue  # a carriage return in the path of some mount has split its line
        fields = [_unescape(field) for field in escaped_fields]
        mounts.append(_MountLine(*fields))
    return mounts


def _has_size_of_gcsfuse(point: str) -> bool:
    with suppress(OSError):
        disk = os.statvfs(point)
        return (disk.f_blocks, disk.f_files) == GCSFUSE_SIZE
    return False


def _unescape(field: bytes) -> str:
    """The kernel writes a space, and some other characters, as a backslash and three octal digits."""

    def byte_of(escape: re.Match[bytes]) -> bytes:
        return bytes([int(escape[1], base=8)])

    return os.fsdecode(re.sub(rb"\\([0-3][0-7]{2})", byte_of, field))
