"""Which calls of an import may happen before the round.

Installed libraries may read files, and run commands that only report. They may change only their own temporary files: a
standby can wait or be killed at any later line, and would never release a lock. The user's own modules may not even
read: they could read a checkpoint. The names are those of Python's audit events, or of :data:`FUNCTIONS`.
"""

from __future__ import annotations

import fcntl
import os
import re
import signal
from collections.abc import Sequence
from importlib import import_module
from importlib.util import find_spec
from traceback import walk_stack
from types import FrameType
from typing import Any

from rdzv_warm.standby.sources import Sources, is_own

FUNCTIONS = (
    *((os, name) for name in ("stat", "lstat", "access", "readlink", "mkfifo", "mknod")),
    *([(import_module("_posixshmem"), "shm_open")] if find_spec("_posixshmem") else []),
    (signal, "signal"),
)
"""They raise no audit event."""

_NEVER = frozenset(
    {"builtins.input", "os.exec", "os.fork", "os.forkpty", "socket.connect", "socket.sendto", "sys.settrace"}
    | {"signal.signal"}  # a scheduler may signal all processes, and the handler may save a checkpoint
    | {"os.mkfifo", "os.mknod", "os.system", "_posixshmem.shm_open"}
)
_COMMANDS = frozenset({"os.posix_spawn", "subprocess.Popen"})
_ONLY_REPORT = frozenset({"file", "getconf", "ldd", "lscpu", "nproc", "nvidia-smi", "uname", "which"})
_ASK_FOR_VERSION = (["--version"], ["-V"], ["version"], ["-dumpversion"])
_FOLLOWS_LINKS = frozenset({"os.lstat", "os.readlink"})
_LISTS = frozenset({"os.listdir", "os.scandir"})
_CHANGES: dict[str, dict[int, int | None]] = {
    **{event: {0: None} for event in ("fcntl.fcntl", "fcntl.flock", "fcntl.lockf", "os.lockf", "sqlite3.connect")},
    **{event: {0: None} for event in ("open", "os.truncate", "os.setxattr", "os.removexattr", "shutil.rmtree")},
    "os.remove": {0: 1},
    "os.rmdir": {0: 1},
    "os.mkdir": {0: 2},
    "os.chmod": {0: 2},
    "os.chown": {0: 3},
    "os.utime": {0: 3},
    "os.symlink": {1: 2},
    "os.link": {0: 2, 1: 3},
    "os.rename": {0: 2, 1: 3},
}
"""For each file that an event may create, lock or change: the index of that argument, and the index of its dir_fd."""

_OTHERS = frozenset(
    {"os.stat", "os.access", "os.kill", "os.killpg", "ctypes.dlopen"}
    | {"socket.__new__", "socket.bind", "socket.getaddrinfo", "socket.gethostbyname"}
    | {"_thread.start_new_thread", "_thread.start_joinable_thread"}
)
EVENTS = _NEVER | _COMMANDS | _FOLLOWS_LINKS | _LISTS | _OTHERS | _CHANGES.keys()

_WRITES = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_LOCKS = {getattr(fcntl, name, None) for name in ("F_SETLK", "F_SETLKW", "F_OFD_SETLK", "F_OFD_SETLKW", "F_SETLEASE")}


def is_change(event: str, arguments: tuple[Any, ...]) -> bool:
    """Whether one of :data:`EVENTS` may create, lock or change a file."""
    if event == "open":
        return bool(arguments[2] & _WRITES and _path(arguments[0]))
    if event == "fcntl.fcntl":
        return arguments[1] in _LOCKS
    if event == "sqlite3.connect":
        return _path(arguments[0]) != ":memory:"
    return event in _CHANGES


def may_run_ahead(
    event: str, arguments: tuple[Any, ...], sources: Sources, *, actor: FrameType, caller: FrameType
) -> bool:
    """Judge one of :data:`EVENTS`. If it may run, note in ``sources`` what its result depends on.

    ``actor`` is the frame of the module that is being imported. ``caller`` is the frame that makes the call.
    """
    is_users = is_own(str(actor.f_globals.get("__name__")), actor.f_code.co_filename)
    path = _path(arguments[0] if arguments else None)
    reads = event in ("os.stat", "os.access") or (event == "open" and not arguments[2] & _WRITES)
    if event in _FOLLOWS_LINKS or (reads and (path.endswith(".py") or not is_users)):
        if path:
            sources.note_file(path)
        return True
    if is_users or event in _NEVER:
        return False
    if is_change(event, arguments):
        return _may_change(event, arguments, sources, actor=actor, caller=caller)
    if event in _COMMANDS:
        return _only_reports(arguments[1], caller)
    if event == "socket.bind":
        return isinstance(address := arguments[1], tuple) and address[1] == 0
    if event in _LISTS and path:
        sources.note_listing(path)
    return True


def _only_reports(command: Sequence[Any], caller: FrameType) -> bool:
    """Whether a command is known to change nothing. No guard sees what it does."""
    if any(frame.f_globals.get("__name__") == "ctypes.util" for frame, _ in walk_stack(caller)):  # find_library()
        return True
    program, *rest = map(os.fsdecode, command or [""])
    return os.path.basename(program) in _ONLY_REPORT or rest in _ASK_FOR_VERSION


def _may_change(
    event: str, arguments: tuple[Any, ...], sources: Sources, *, actor: FrameType, caller: FrameType
) -> bool:
    paths = [_resolve(arguments[file], folder and arguments[folder]) for file, folder in _CHANGES[event].items()]
    if _package(caller) == "tempfile" and event in ("open", "os.mkdir"):
        sources.note_temporary(_path(arguments[0]))
        return True
    ensures_folder = event == "os.mkdir" and _package(caller) in ("os", "pathlib") and caller.f_locals.get("exist_ok")
    if ensures_folder and os.path.isdir(paths[0]):
        return True
    if ensures_folder and _package(actor) == "torch":  # its compiler's cache; to others a folder may mean "is built"
        sources.forget_file(_path(arguments[0]))
        return True
    return all(map(sources.is_temporary, paths))


def _resolve(file: Any, folder: int | None) -> str:
    """Return the real path of a descriptor, or of a name that may be relative to the descriptor ``folder``."""
    if isinstance(file, int):
        return os.path.realpath(f"/proc/self/fd/{file}")
    start = "" if folder is None or folder < 0 else f"/proc/self/fd/{folder}"
    return os.path.realpath(os.path.join(start, os.fsdecode(file)))


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _path(argument: object) -> str:
    """Empty if it is no path, or if the kernel makes up the file."""
    path = os.fsdecode(argument) if isinstance(argument, str | bytes | os.PathLike) else ""
    return "" if re.match(r"/(dev(?!/shm)|proc|sys)(/|$)", path) else path
