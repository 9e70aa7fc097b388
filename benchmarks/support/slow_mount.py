"""A FUSE file system that shows another folder, without caches, and answers some calls late.

    /usr/bin/python3 benchmarks/support/slow_mount.py DISK MOUNT_POINT SECONDS CALL...

It needs root and Debian's package python3-fusepy. The calls are slow while the file DISK/slow exists.
If the file DISK/calls exists, it gets a line for each call.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Any

FIELDS = "st_atime", "st_ctime", "st_gid", "st_mode", "st_mtime", "st_nlink", "st_size", "st_uid"


def main(disk: str, point: str, seconds: str, *slow_calls: str) -> None:
    """Serve the mount until SIGTERM."""
    from fusepy import FUSE, Operations

    calls: dict[str, Any] = {
        "chmod": os.chmod,
        "create": lambda path, mode: os.open(path, os.O_RDWR | os.O_CREAT, mode),
        "getattr": lambda path, _=None: _describe(os.lstat(path)),
        "mkdir": os.mkdir,
        "open": os.open,
        "read": lambda _, size, offset, file: os.pread(file, size, offset),
        "readdir": lambda path, _: [".", "..", *os.listdir(path)],
        "release": lambda _, file: os.close(file),
        "rename": lambda old, new: os.rename(old, disk + new),
        "rmdir": os.rmdir,
        "unlink": os.unlink,
        "utimens": os.utime,
        "write": lambda _, data, offset, file: os.pwrite(file, data, offset),
    }

    class Slow(Operations):
        def __call__(self, name: str, path: str | None, *arguments: Any) -> Any:
            if Path(disk, "calls").exists():
                with Path(disk, "calls").open("a") as log:
                    log.write(f"{name} {path}\n")

            pause = float(seconds) / 2 if name in slow_calls and Path(disk, "slow").exists() else 0.0
            time.sleep(pause)
            try:
                return (calls.get(name) or getattr(self, name))(disk + (path or ""), *arguments)
            finally:
                time.sleep(pause)

    FUSE(Slow(), point, foreground=True, attr_timeout=0, entry_timeout=0, negative_timeout=0, hard_remove=True)


def _describe(found: os.stat_result) -> dict[str, float]:
    return {field: getattr(found, field) for field in FIELDS}


if __name__ == "__main__":
    main(*sys.argv[1:])
