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

from rdzv_warm import guesses
from rdzv_warm.standby.frames import module_of, package_of
from rdzv_warm.standby.ownership import is_own
from rdzv_warm.standby.sources import Sources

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
"""Not even a library may do this before the round."""

_COMMANDS = frozenset({"os.posix_spawn", "subprocess.Popen"})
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
"""A library may do this, but not the user's own modules."""

EVENTS = _NEVER | _COMMANDS | _FOLLOWS_LINKS | _LISTS | _OTHERS | _CHANGES.keys()

_WRITES = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_LOCKS = {getattr(fcntl, name, None) for name in ("F_SETLK", "F_SETLKW", "F_OFD_SETLK", "F_OFD_SETLKW", "F_SETLEASE")}


def is_change(event: str, arguments: tuple[Any, ...]) -> bool:
    """Whether one of :data:`EVENTS` may create, lock or change a file."""
    if event == "open":
        file, _, flags = arguments
        return bool(flags & _WRITES and _path(file))
    if event == "fcntl.fcntl":
        return arguments[1] in _LOCKS
    if event == "sqlite3.connect":
        return _path(arguments[0]) != ":memory:"
    return event in _CHANGES


def may_run_ahead(
    event: str, arguments: tuple[Any, ...], sources: Sources, *, importing_frame: FrameType, caller: FrameType
) -> bool:
    """Whether an import may make this call, one of :data:`EVENTS`, before the worker's round has begun.

    If so, note in ``sources`` the file or folder that it reads, so that a later change is noticed. ``importing_frame``
    is the frame of the module that is being imported. ``caller`` is the frame that makes the call.
    """
    is_users_module = is_own(module_of(importing_frame), importing_frame.f_code.co_filename)
    path = _path(arguments[0] if arguments else None)  # empty unless the first argument names an ordinary file

    # Any module may resolve links and read source code. Only libraries may read other files.
    opens_for_reading = event == "open" and not arguments[2] & _WRITES  # the arguments are file, mode and flags
    is_read = opens_for_reading or event in ("os.stat", "os.access")
    may_read = path.endswith(guesses.SOURCE_SUFFIX) or not is_users_module
    is_allowed_read = is_read and may_read
    if event in _FOLLOWS_LINKS or is_allowed_read:
        if path:
            sources.note_file(path)
        return True

    if is_users_module or event in _NEVER:
        return False

    # The rest is for libraries.
    if is_change(event, arguments):
        return _may_change(event, arguments, sources, importing_frame=importing_frame, caller=caller)
    if event in _COMMANDS:
        command = arguments[1]
        return _only_reports(command, caller)
    if event == "socket.bind":
        # Allow only port 0, for which the kernel picks a free port. The running worker may need any fixed port.
        address = arguments[1]
        return isinstance(address, tuple) and address[1] == 0  # an IP address is (host, port, ...)
    if event in _LISTS and (folder := _listed_folder(arguments[0])):
        sources.note_listing(folder, lister=module_of(caller))
    return True


def _listed_folder(argument: object) -> str:
    """Like :func:`_path`, for the argument of ``os.listdir()`` or ``os.scandir()``."""
    if argument is None:
        return os.curdir
    if isinstance(argument, int):  # an open folder
        return _path(_resolve(argument, None))
    return _path(argument)


def _only_reports(command: Sequence[Any], caller: FrameType) -> bool:
    """Whether a command is known to change nothing. No guard sees what it does."""
    if any(module_of(frame) == guesses.RUNS_REPORTING_COMMANDS for frame, _ in walk_stack(caller)):
        return True
    program, *arguments = map(os.fsdecode, command or [""])
    return os.path.basename(program) in guesses.REPORTING_COMMANDS or arguments in guesses.VERSION_ARGUMENTS


def _may_change(
    event: str, arguments: tuple[Any, ...], sources: Sources, *, importing_frame: FrameType, caller: FrameType
) -> bool:
    """Whether a library may create, lock or change the files that this audit event names, before the round.

    It may change only what this process has created with ``tempfile``. There are two exceptions for folders.
    """
    # _CHANGES says which of the event's arguments are files, and which are the folders that they are relative to.
    paths = []
    for file_index, folder_index in _CHANGES[event].items():
        folder = None if folder_index is None else arguments[folder_index]
        paths.append(_resolve(arguments[file_index], folder))

    if package_of(caller) == "tempfile" and event in ("open", "os.mkdir"):  # it creates a temporary file or folder
        sources.note_temporary(_path(arguments[0]))
        return True

    # With exist_ok=True, the library does not learn whether the folder was there. So an early call does no harm.
    is_mkdir_of_python = event == "os.mkdir" and package_of(caller) in ("os", "pathlib")  # makedirs() or Path.mkdir()
    if is_mkdir_of_python and caller.f_locals.get("exist_ok"):
        if os.path.isdir(paths[0]):  # nothing changes
            return True
        # Only torch may really create a folder: its compiler's empty cache. Another library may take the existence of
        # a folder as a sign that something is built.
        if package_of(importing_frame) == guesses.CREATES_CACHE_FOLDER:
            sources.forget_file(_path(arguments[0]))  # or the new folder would count as a change by somebody else
            return True

    return all(map(sources.is_temporary, paths))


def _resolve(file: Any, folder: int | None) -> str:
    """Return the real path of a descriptor, or of a name that may be relative to the descriptor ``folder``."""
    if isinstance(file, int):
        return os.path.realpath(f"/proc/self/fd/{file}")
    start = "" if folder is None or folder < 0 else f"/proc/self/fd/{folder}"
    return os.path.realpath(os.path.join(start, os.fsdecode(file)))


def _path(argument: object) -> str:
    """Empty if it is no path, or if the kernel makes up the file."""
    path = os.fsdecode(argument) if isinstance(argument, str | bytes | os.PathLike) else ""
    return "" if re.match(guesses.KERNEL_FILE, path) else path
