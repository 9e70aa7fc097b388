"""Finds out once which facts about processes this system does not give. A sandbox may lack any of them."""

from __future__ import annotations

import os
from enum import Enum
from functools import cache

from rdzv_launcher.proc import processes, traffic


class Source(Enum):
    """Each value says what it means if the source is missing."""

    PROC = "This system has no /proc. hang_timeout and stall_timeout need Linux, and have no effect here."
    CHILDREN = "This kernel has no lists of children in /proc, so the launcher reads all processes of the host."
    IO = (
        "This system has no counters in /proc/PID/io, so any worker may be reading or writing. hang_timeout reports "
        "a hang, and only stall_timeout ends it."
    )
    SOCK_DIAG = (
        "This system has no sock_diag, so the traffic of a worker is unknown. hang_timeout ends a hang only while the "
        "network of the whole host is quiet, and stall_timeout in any case."
    )


@cache
def missing() -> tuple[Source, ...]:
    """Return the sources that this system lacks."""
    if processes.stat(pid := os.getpid()) is None:
        return (Source.PROC,)
    threads = processes.list_numbers(f"{pid}/task")  # this one has just read a file
    found = {
        Source.CHILDREN: processes.kernel_lists_children(),
        Source.IO: any(processes.read_io(f"{pid}/task/{one}", b"rchar", b"syscr", b"wchar")[0] for one in threads),
        Source.SOCK_DIAG: traffic.kernel_lists_connections(),
    }
    return tuple(source for source, is_there in found.items() if not is_there)
