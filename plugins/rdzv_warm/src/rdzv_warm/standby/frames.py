"""Finds on the stack who is doing what the guards have caught."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from types import FrameType

_GUARDS = (__name__, "rdzv_warm.standby.guards", "rdzv_warm.standby.environ_guard")
"""The modules whose frames lie between the program's call and these functions."""

_BEHIND_OS_ENVIRON = ("os", "collections.abc", "_collections_abc")


def stack() -> Iterator[FrameType]:
    """Yield the frames of this thread, from the innermost one."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def find_direct_caller() -> FrameType:
    """Return the innermost frame outside the guards. It may belong to ``os``."""
    return next(frame for frame in stack() if module_of(frame) not in _GUARDS)


def find_caller() -> FrameType:
    """Return the innermost frame that uses ``os`` or ``os.environ``."""
    between = _GUARDS + _BEHIND_OS_ENVIRON
    return next(frame for frame in stack() if module_of(frame) not in between)


def find_importing_frame() -> FrameType | None:
    """Return the frame of the innermost module that is being imported, or else of the function that a thread runs.

    Return None while Python's import system looks for a module, and if the main thread is outside any module's code.
    """
    outermost = None
    for frame in stack():
        code = frame.f_code
        if code.co_filename.startswith("<frozen importlib"):
            return None
        is_from_file = not code.co_filename.startswith("<")  # the text of an exec() has a name such as "<string>"
        if code.co_name == "<module>" and is_from_file:
            return frame
        if module_of(frame) != "threading":  # in a thread, the last such frame is the function that the thread runs
            outermost = frame
    return None if threading.current_thread() is threading.main_thread() else outermost


def is_importing_torch() -> bool:
    """Whether this thread is inside the import of one of torch's modules."""
    return any(frame.f_code.co_name == "<module>" and package_of(frame) == "torch" for frame in stack())


def module_of(frame: FrameType | None) -> str:
    """Return the name of the module whose code a frame runs."""
    return str(frame.f_globals.get("__name__") if frame else None)


def package_of(frame: FrameType) -> str:
    """Return the first part of that name."""
    return module_of(frame).partition(".")[0]


def place_of(frame: FrameType) -> str:
    """Return the file and the line, for the log."""
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"
