"""The limits of this machine that a node can meet: open files, threads, kernel settings and memory."""

from __future__ import annotations

import os
import resource
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

__all__ = [
    "MORE_FILES",
    "MORE_THREADS",
    "available_in_cgroup",
    "available_memory",
    "count_open_files",
    "files_of_rank_0",
    "raise_file_limit",
    "read_sysctl",
]

MORE_FILES = "Raise the hard limit: ulimit -Hn, LimitNOFILE in systemd, or --ulimit nofile in Docker."
"""Advice for a process that may open too few files."""

MORE_THREADS = "check ulimit -u, or the container's limit on processes"
"""Advice for a process that cannot start a thread, as a part of a sentence."""

_NO_LIMIT = 1 << 62
"""cgroup v1 shows a number above this for no limit."""

_OWN_FILES = 64
"""What a launcher needs for itself: pipes, logs, listening sockets, and its connections to the store."""


class _CgroupNames(NamedTuple):
    """How one version of cgroups names its files and counters for memory."""

    limit_file: str
    usage_file: str
    counter_prefix: str


_CGROUP_V2 = _CgroupNames("memory.max", "memory.current", counter_prefix="")
_CGROUP_V1 = _CgroupNames("memory.limit_in_bytes", "memory.usage_in_bytes", counter_prefix="total_")

_CACHE_COUNTERS = ("active_file", "inactive_file", "slab_reclaimable")
"""Memory that counts as used, but that the kernel frees when a process needs it."""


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
    path = Path("/proc/sys", *name.split("."))
    try:
        return tuple(int(word) for word in path.read_text().split())
    except OSError, ValueError:
        return ()


def available_memory(root: str = "/") -> int:
    """Bytes that this process can get without swapping, within the limits of its cgroup and of those above it.

    Args:
        root: The folder that has ``proc`` and ``sys``.

    Raises:
        OSError: ``/proc/meminfo`` cannot be read.
    """
    kibibytes = _read_counters(Path(root, "proc/meminfo"))["MemAvailable:"]
    available = 1024 * kibibytes
    in_cgroup = available_in_cgroup(root)
    return available if in_cgroup is None else min(available, in_cgroup)


def available_in_cgroup(root: str = "/") -> int | None:
    """Bytes that are left under the limits of this process's cgroup and of those above it; None if there is none."""
    amounts = []
    for folder in _memory_cgroups(root):
        for names in (_CGROUP_V2, _CGROUP_V1):
            available = _available_under_limit(folder, names)
            if available is not None:
                amounts.append(available)
    return min(amounts, default=None)


def _available_under_limit(folder: Path, names: _CgroupNames) -> int | None:
    """Bytes that are left under the limit of one cgroup; None if it has none."""
    try:
        limit = int((folder / names.limit_file).read_text())
        used = int((folder / names.usage_file).read_text())
        if limit >= _NO_LIMIT:
            return None
        counters = _read_counters(folder / "memory.stat")
    except OSError:  # the folder lacks these files, as in the other version of cgroups
        return None
    except ValueError:  # cgroup v2 writes "max" for no limit
        return None

    caches = sum(counters.get(names.counter_prefix + name, 0) for name in _CACHE_COUNTERS)
    return max(0, limit - used + caches)


def _memory_cgroups(root: str) -> Iterator[Path]:
    """The folders of this process's cgroup and its parents. A container may have only the top one."""
    with suppress(OSError):
        for line in os.fsdecode(Path(root, "proc/self/cgroup").read_bytes()).splitlines():
            _, controllers, path = line.split(":", 2)
            is_v2 = not controllers  # v2 has one tree for all controllers, and v1 has several
            if is_v2 or "memory" in controllers.split(","):
                own = Path(path.lstrip("/"))
                for group in (own, *own.parents):
                    yield Path(root, "sys/fs/cgroup", controllers, group)


def _read_counters(path: Path) -> dict[str, int]:
    """Read a file in which each line begins with a name and a number."""
    rows = [line.split() for line in path.read_text().splitlines()]
    return {name: int(value) for name, value, *_ in rows}
