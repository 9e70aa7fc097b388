"""Looks at child processes, and kills them."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

STOPPED = "stopped by a signal"
_ODD_STATES = {b"T": STOPPED, b"t": "stopped by a debugger", b"D": "stuck in the kernel"}


def odd_state(pid: int) -> str:
    """Say why a process cannot run; empty if it can, or if the system does not tell."""
    stat = _stat(pid)
    return _ODD_STATES.get(stat[0], "") if stat else ""


def exists(pid: int) -> bool:
    """Return whether there is such a process."""
    return os.path.exists(f"/proc/{pid}")


def await_exit(pid: int) -> int | None:
    """Wait for the end of a child, and leave its status for torch to collect.

    Returns:
        The exit status, or minus the signal. None if it is no child of this process, or torch was faster.
    """
    with suppress(ChildProcessError, AttributeError):  # macOS has no waitid() before Python 3.13
        if ended := os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT):
            return ended.si_status if ended.si_code == os.CLD_EXITED else -ended.si_status
    return None


def kill(pid: int) -> None:
    """Kill a process, its descendants, and the session that it leads. ``timeout`` starts a process group of its own."""
    stats = {int(path.name): stat for path in Path("/proc").glob("[0-9]*") if (stat := _stat(int(path.name)))}
    family = {pid} | {other for other, (_, _, *leaders) in stats.items() if pid in map(int, leaders)}
    while children := {other for other, (_, parent, *_) in stats.items() if int(parent) in family} - family:
        family |= children
    for member in family:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(member, signal.SIGKILL)


def runs_in_session(pid: int, session: int) -> bool:
    """Return whether a process lives, and belongs to that session."""
    stat = _stat(pid)
    return bool(stat) and stat[0] != b"Z" and int(stat[3]) == session


def _stat(pid: int) -> list[bytes]:
    """The state, parent, group and session of a process; empty if it has gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2].split()[:4]
    except OSError:
        return []
