"""The limits of this machine that a node can meet: open files, kernel settings and memory."""

from __future__ import annotations

import os
import resource
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

__all__ = [
    "MORE_FILES",
    "available_in_cgroup",
    "available_memory",
    "count_open_files",
    "files_of_rank_0",
    "raise_file_limit",
    "read_sysctl",
]

MORE_FILES = "Raise the hard limit: ulimit -Hn, LimitNOFILE in systemd, or --ulimit nofile in Docker."

_NO_LIMIT = 1 << 62
"""cgroup v1 shows a number above this for no limit."""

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


def available_memory(root: str = "/") -> int:
    """Bytes that this process can get without swapping, within the limits of its cgroup and of those above it.

    Args:
        root: The folder that has ``proc`` and ``sys``.

    Raises:
        OSError: ``/proc/meminfo`` cannot be read.
    """
    available = 1024 * _read_counters(Path(root, "proc/meminfo"))["MemAvailable:"]
    in_cgroup = available_in_cgroup(root)
    return available if in_cgroup is None else min(available, in_cgroup)


def available_in_cgroup(root: str = "/") -> int | None:
    """Bytes that are left under the limits of this process's cgroup and of those above it; None if there is none."""
    rooms = []
    for group in _memory_cgroups(root):
        for limit, use, prefix in (("max", "current", ""), ("limit_in_bytes", "usage_in_bytes", "total_")):  # v2, v1
            with suppress(OSError, ValueError):  # no limit here
                most, used = (int((group / f"memory.{name}").read_text()) for name in (limit, use))
                if most >= _NO_LIMIT:
                    continue
                stat = _read_counters(group / "memory.stat")
                caches = sum(stat.get(prefix + key, 0) for key in ("active_file", "inactive_file", "slab_reclaimable"))
                rooms.append(max(0, most - used + caches))
    return min(rooms, default=None)


def _memory_cgroups(root: str) -> Iterator[Path]:
    """The folders of this process's cgroup and its parents. A container may have only the top one."""
    with suppress(OSError):
        for line in os.fsdecode(Path(root, "proc/self/cgroup").read_bytes()).splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or "memory" in controllers.split(","):
                own = Path(path.lstrip("/"))
                yield from (Path(root, "sys/fs/cgroup", controllers, group) for group in (own, *own.parents))


def _read_counters(path: Path) -> dict[str, int]:
    return {name: int(value) for name, value, *_ in map(str.split, path.read_text().splitlines())}
