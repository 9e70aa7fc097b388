"""What a worker leaves for its launcher: the exception that ends it, and on request the stacks of its threads."""

from __future__ import annotations

import faulthandler
import json
import os
import re
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import TracebackType


def record_uncaught_exceptions(then: Callable[[], None]) -> None:
    """Write an exception that ends this process to torchrun's error file, as torch's ``@record`` does.

    ``then`` is called when the exception has been printed too.
    """
    previous = sys.excepthook

    def record(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        with suppress(Exception):  # the program's own error must be printed in any case
            _write_error(os.environ["TORCHELASTIC_ERROR_FILE"], error)
        previous(kind, error, trace)
        if getattr(sys, "last_value", None) is error:  # else a program that goes on has called the hook itself
            then()

    sys.excepthook = record


def _write_error(path: str, error: BaseException) -> None:
    if not path or os.path.exists(path):
        return
    more = {"py_callstack": "".join(traceback.format_exception(error)), "timestamp": str(int(time.time()))}
    draft = Path(f"{path}.{os.getpid()}")  # torchrun fails if it reads half a file
    draft.write_text(json.dumps({"message": {"message": f"{type(error).__name__}: {error}", "extraInfo": more}}))
    draft.replace(path)


def offer_stacks() -> None:
    """Let a real-time signal that has no handler write all stacks to a file. That needs no thread and no GIL.

    The file is deleted at once. The launcher finds it among the open files, and its name says the signal.
    """
    with suppress(OSError, StopIteration):
        masks = re.findall(rb"Sig(?:Blk|Ign|Cgt):\s*(\w+)", Path("/proc/self/status").read_bytes())
        numbers = range(signal.SIGRTMAX - 5, signal.SIGRTMIN, -1)  # programs take theirs from either end
        free = next(number for number in numbers if not any(int(mask, 16) >> (number - 1) & 1 for mask in masks))
        descriptor, path = tempfile.mkstemp(prefix=f"rdzv-stacks-{os.getpid()}-{free}-")
        os.unlink(path)
        faulthandler.register(free, descriptor)


def request_stacks(pid: int) -> Path | None:
    """In the launcher: ask a worker for its stacks. Returns the file that they go to; None if it offers none."""
    with suppress(OSError):
        for file in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):  # closed meanwhile
                if offer := re.search(rf"/rdzv-stacks-{pid}-(\d+)-", os.readlink(file)):
                    os.kill(pid, int(offer[1]))
                    return file
    return None
