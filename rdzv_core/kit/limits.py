"""The limits of this machine that a node meets when many others connect to it."""

from __future__ import annotations

import os
import resource
import sys
from contextlib import suppress
from pathlib import Path

__all__ = ["MORE_FILES", "count_open_files", "files_of_rank_0", "raise_file_limit", "read_sysctl"]

MORE_FILES = "Raise the hard limit: ulimit -Hn, LimitNOFILE in systemd, or --ulimit nofile in Docker."

_OWN_FILES = 64
"""What a launcher needs for itself: pipes, logs, listening sockets, and its connections to the store."""


def raise_file_limit() -> int:
    """Raise this process's soft limit on open files to the hard limit. Return the limit that holds now."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # a sandbox may forbid it
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        soft = hard
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def count_open_files() -> int:
    """How many files this process has open; 0 if the system does not say."""
    try:
        return len(os.listdir("/dev/fd"))
    except OSError:
        return 0


def files_of_rank_0(nodes: int, workers: int = 1) -> int:
    """The open files that rank 0's launcher needs for ``nodes`` nodes with ``workers`` workers each.

    Each launcher connects to rank 0's launcher and to its store, and each worker to the store.
    """
    return _OWN_FILES + nodes * (2 + workers)


def read_sysctl(name: str) -> tuple[int, ...]:
    """The numbers of a kernel setting such as ``net.core.somaxconn``; none if this system does not show it."""
    try:
        return tuple(map(int, Path("/proc/sys", *name.split(".")).read_text().split()))
    except (OSError, ValueError):
        return ()
