"""What a worker leaves for its launcher: how it ends, and on request the stacks of its threads.

The program must not notice any of this. So it keeps its own hooks and handlers, and no temporary folder is chosen.
"""

from __future__ import annotations

import atexit
import faulthandler
import json
import os
import re
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from pathlib import Path
from types import FrameType, TracebackType
from typing import Any

STACKS_FILE = "rdzv-stacks-{pid}-{signal}-"
"""The name of the file for the stacks. The launcher finds it among the open files of the worker."""

MAIN_STACK_FILE = "rdzv-main-stack-{pid}-{signal}-"
"""The same for the main thread alone. ``faulthandler`` writes at most 100 threads, and the main thread comes last."""

EXIT_SUFFIX = ".exit"
"""After the name of the error file: for the exception at a ``sys.exit()``. The program may have caught that exit, so
this file counts only if the status shows a failure."""

LATE_SUFFIX = ".late"
"""Likewise, for an empty file which says that NCCL's watchdog had given up before the exception."""


# --- exceptions ----------------------------------------------------------------------------------------------


def record_uncaught_exceptions(then: Callable[[], None]) -> None:
    """Write an exception that ends this process to torchrun's error file, as torch's ``@record`` does.

    That includes one that another ``sys.excepthook`` prints, as rich's does, and one whose ``except`` block calls
    ``sys.exit()``, as Hydra's does. ``then`` is called when an uncaught exception has been printed.
    """
    pid, previous_hook, previous_exit = os.getpid(), sys.excepthook, sys.exit
    cause_of_exit: BaseException | None = None

    def record(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        _write_error(error)
        previous_hook(kind, error, trace)
        if _uncaught() is error:  # else a program that goes on has called the hook itself
            then()

    @wraps(previous_exit)
    def note_exit(status: Any = None, /) -> Any:
        nonlocal cause_of_exit
        if threading.current_thread() is threading.main_thread():
            is_success = status is None or (isinstance(status, int) and status == 0)
            cause_of_exit = None if is_success else sys.exc_info()[1]
        previous_exit(status)

    def record_at_shutdown() -> None:
        if os.getpid() != pid:
            return
        if (error := _uncaught()) is not None:
            _write_error(error)
            then()
        elif isinstance(error := _behind_exits(cause_of_exit), Exception):
            _write_error(error, EXIT_SUFFIX)

    sys.excepthook, sys.exit = record, note_exit
    with suppress(RuntimeError):  # the shutdown has begun
        # This list runs before Python waits for other threads, and before the functions of atexit. Both may hang.
        getattr(threading, "_register_atexit", atexit.register)(record_at_shutdown)


def _uncaught() -> BaseException | None:
    """Return the exception that has ended the program. pytest and consoles set ``last_value`` too, and go on."""
    error: BaseException | None = getattr(sys, "last_value", None)
    trace = getattr(sys, "last_traceback", None)
    return error if trace is None or trace.tb_frame.f_back is None else None


def _behind_exits(error: BaseException | None) -> BaseException | None:
    """An exception with an exit code, as Click and Typer raise, only asks for the exit. Return what has led to it."""
    while error is not None and hasattr(error, "exit_code"):
        error = error.__context__
    return error


def _write_error(error: BaseException, suffix: str = "") -> None:
    path = os.environ.get("TORCHELASTIC_ERROR_FILE")
    if not path or path == os.devnull:
        return
    with suppress(OSError):  # a cleaner may have emptied the temporary folder
        Path(path).parent.mkdir(parents=True, exist_ok=True)
    with suppress(Exception):
        from rdzv_launcher.worker.collectives import has_given_up

        if has_given_up():
            Path(path + LATE_SUFFIX).touch()
    if os.path.exists(path):
        return
    with suppress(Exception):  # the program's own error must be printed in any case
        more = {"py_callstack": "".join(traceback.format_exception(error)), "timestamp": str(int(time.time()))}
        draft = Path(f"{path}.{os.getpid()}")  # torchrun fails if it reads half a file
        draft.write_text(json.dumps({"message": {"message": f"{type(error).__name__}: {error}", "extraInfo": more}}))
        draft.replace(path + suffix)


# --- SIGTERM -------------------------------------------------------------------------------------------------


class _Recording:
    """Stands in for the program's handler of SIGTERM."""

    def __init__(self, handler: Callable[[int, FrameType | None], Any], record: Callable[[], None]) -> None:
        self.handler, self._record = handler, record

    def __call__(self, number: int, frame: FrameType | None) -> Any:
        self._record()
        return self.handler(number, frame)


def record_sigterm(record: Callable[[], None]) -> None:
    """Call ``record`` before each handler of SIGTERM that the program has set, or sets later.

    A trainer's handler may end all ranks with status 0. The module ``signal`` still returns the program's own handlers.
    """
    native: Any = sys.modules["_signal"]
    set_handler, get_handler = native.signal, native.getsignal

    def own(handler: object) -> object:
        return handler.handler if isinstance(handler, _Recording) else handler

    def set_recording(number: int, handler: Any, /) -> object:
        is_recorded = number == signal.SIGTERM and callable(handler)
        return own(set_handler(number, _Recording(handler, record) if is_recorded else handler))

    native.signal, native.getsignal = set_recording, lambda number, /: own(get_handler(number))
    if callable(present := signal.getsignal(signal.SIGTERM)):
        with suppress(ValueError):  # only the main thread may set a handler
            signal.signal(signal.SIGTERM, present)


# --- stacks --------------------------------------------------------------------------------------------------


def offer_stacks() -> None:
    """Let two real-time signals that have no handler write the stacks to files. That needs no thread and no GIL."""
    with suppress(OSError, StopIteration):
        masks = re.findall(rb"Sig(?:Blk|Ign|Cgt):\s*(\w+)", Path("/proc/self/status").read_bytes())
        numbers = range(signal.SIGRTMAX - 5, signal.SIGRTMIN, -1)  # programs take theirs from either end
        free = (number for number in numbers if not any(int(mask, 16) >> (number - 1) & 1 for mask in masks))
        for name, all_threads in ((STACKS_FILE, True), (MAIN_STACK_FILE, False)):
            number = next(free)
            file = _open_hidden(name.format(pid=os.getpid(), signal=number))
            faulthandler.register(number, file, all_threads=all_threads)


def _open_hidden(name: str) -> int:
    """Open a new file that is in no folder. ``tempfile`` would remember its folder before the program sets TMPDIR."""
    with suppress(AttributeError, OSError):
        return os.memfd_create(f"/{name}")
    path = os.path.join(os.environ.get("TMPDIR") or "/tmp", name + os.urandom(8).hex())  # noqa: S108 - created anew
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    os.unlink(path)
    return descriptor
