"""Ends torchrun with an exit status of ours, and leaves the reason in the file that ``TORCHELASTIC_ERROR_FILE`` names.

Such a status needs a ``SystemExit``, for which torchrun itself writes no error file.
"""

from __future__ import annotations

import json
import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

from rdzv_launcher.private_torch.agent import is_under_torchrun

logger = logging.getLogger("rdzv_core.torchrun")

_REASON = "rdzv_reason"
"""The attribute of a ``SystemExit`` that has the text for the error file."""

_TRACEBACK = "rdzv_traceback"
"""The attribute of a ``SystemExit`` that has the traceback for the error file; empty if there is none."""


def create_exit(status: int, reason: str, traceback: str = "") -> SystemExit:
    """Return a ``SystemExit`` that carries the reason for the error file. Safe in a signal handler.

    The file is not written yet, because a launcher whose job has succeeded ignores a late signal.
    """
    ending = SystemExit(status)
    vars(ending)[_REASON] = reason
    vars(ending)[_TRACEBACK] = traceback
    return ending


@contextmanager
def recording_exits() -> Iterator[None]:
    """Write the error file if the block raises an exit from :func:`create_exit`."""
    try:
        yield
    except SystemExit as ending:
        record_exit(ending)
        raise


def record_exit(ending: BaseException | None) -> None:
    """Write the error file if ``ending`` comes from :func:`create_exit`, and ends torchrun with an error status."""
    if not isinstance(ending, SystemExit) or ending.code == 0:
        return

    reason = vars(ending).pop(_REASON, "")  # it is removed, so that the file is written once
    path = os.environ.get("TORCHELASTIC_ERROR_FILE")
    if not reason or not path or not is_under_torchrun():
        return

    # These are the keys of the file that torchrun writes for a failed worker. TorchX fails without "errorCode".
    callstack = vars(ending)[_TRACEBACK] or reason
    details = {"py_callstack": callstack, "timestamp": str(int(time.time()))}
    content = {"message": {"message": reason, "errorCode": ending.code, "extraInfo": details}}
    try:
        with open(path, "w", encoding="utf-8") as file:
            json.dump(content, file)
    except OSError as error:  # the exit status must stay the same
        logger.warning("Could not write the file that TORCHELASTIC_ERROR_FILE names: %s.", error)
