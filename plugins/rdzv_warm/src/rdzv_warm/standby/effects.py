"""Which calls of an import may happen before the round.

Installed libraries may read files and run commands, but not change what the running worker uses. The user's own modules
may do neither: they could read a checkpoint. The names are those of Python's audit events, or of :data:`FUNCTIONS`.
"""

from __future__ import annotations

import os
import re
import signal
from typing import Any

from rdzv_warm.standby.sources import Sources

FUNCTIONS = ((os, "stat"), (os, "lstat"), (os, "access"), (os, "readlink"), (signal, "signal"))
"""They raise no audit event."""

_NEVER = frozenset(
    {"builtins.input", "os.exec", "os.fork", "os.forkpty", "socket.connect", "socket.sendto", "sys.settrace"}
    | {"signal.signal"}  # a scheduler may signal all processes, and the handler may save a checkpoint
)
_FOLLOWS_LINKS = frozenset({"os.lstat", "os.readlink"})
_LISTS = frozenset({"os.listdir", "os.scandir"})
_CHANGES = frozenset({"os.remove", "os.rename", "os.rmdir", "os.truncate", "shutil.rmtree", "sqlite3.connect"})
_OTHERS = frozenset(
    {"open", "os.stat", "os.access", "os.mkdir", "os.link", "os.symlink", "os.chmod", "os.utime"}
    | {"os.kill", "os.killpg", "os.system", "os.posix_spawn", "subprocess.Popen", "ctypes.dlopen"}
    | {"socket.__new__", "socket.bind", "socket.getaddrinfo", "socket.gethostbyname"}
    | {"_thread.start_new_thread", "_thread.start_joinable_thread"}
)
EVENTS = _NEVER | _FOLLOWS_LINKS | _LISTS | _CHANGES | _OTHERS


def may_run_ahead(event: str, arguments: tuple[Any, ...], sources: Sources, *, is_own: bool) -> bool:
    """Judge one of :data:`EVENTS`. If it may run, note in ``sources`` what its result depends on."""
    path = _path(arguments[0] if arguments else None)
    reads = event in ("os.stat", "os.access") or (event == "open" and arguments[2] & os.O_ACCMODE == os.O_RDONLY)
    if event in _FOLLOWS_LINKS or (reads and (path.endswith(".py") or not is_own)):
        if path:
            sources.note_file(path)
        return True
    if is_own or event in _NEVER:
        return False
    if event == "socket.bind":
        return isinstance(address := arguments[1], tuple) and address[1] == 0
    if not path:
        return True
    if event == "os.mkdir" or (event == "open" and arguments[2] & os.O_EXCL):
        sources.note_making(path)
    elif event == "open":
        return sources.has_made(path) or os.path.isdir(path)  # in a folder, it is a file without a name
    elif event in _LISTS:
        sources.note_listing(path)
    elif event in _CHANGES:
        paths = [path, _path(arguments[1])] if event == "os.rename" else [path]
        return all(sources.has_made(path) or not os.path.lexists(path) for path in paths)
    return True


def _path(argument: object) -> str:
    """Empty if it is no path, or if the kernel makes up the file."""
    path = os.fsdecode(argument) if isinstance(argument, str | bytes | os.PathLike) else ""
    return "" if re.match(r"/(dev(?!/shm)|proc|sys)(/|$)", path) else path
