"""Finds out once which facts about processes this system does not give. A sandbox may lack any of them."""

from __future__ import annotations

import os
from enum import Enum
from functools import cache

from rdzv_launcher.proc import processes, traffic


class Source(Enum):
    """Each value says what it means if the source is missing."""

    PROC = "This system has no /proc, so the launcher cannot watch its workers or give them a notice."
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
    pid = os.getpid()
    if processes.stat(pid) is None:
        return (Source.PROC,)  # without it, the others do not matter

    is_present = {
        Source.CHILDREN: processes.kernel_lists_children(),
        Source.IO: _counts_reads(pid),
        Source.SOCK_DIAG: traffic.kernel_lists_connections(),
    }
    return tuple(source for source, is_there in is_present.items() if not is_there)


def _counts_reads(pid: int) -> bool:
    """Whether the counters of I/O work. This process has just read a file, so one of its threads must show bytes."""
    for thread in processes.list_numbers(f"{pid}/task"):
        bytes_read, _, _ = processes.read_io(f"{pid}/task/{thread}", b"rchar", b"syscr", b"wchar")
        if bytes_read:
            return True
    return False
