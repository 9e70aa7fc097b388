"""Reads the private parts of torch's ``PContext``, the object that has started the workers of a round."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from rdzv_launcher.private_torch import assumptions


def find_polls(context: Any) -> dict[int, Callable[[], int | None]]:
    """Return, by local rank, what asks for the exit status of a worker; nothing if we do not know this context."""
    # If torch has changed, or the system has no /proc, only torch can stop the workers.
    if not assumptions.PROCESSES.holds or not os.path.exists("/proc/self/stat"):
        return {}

    with suppress(AttributeError):  # the context for commands
        return {rank: handler.proc.poll for rank, handler in context.subprocess_handlers.items()}
    with suppress(AttributeError):  # the context for functions
        return {rank: _exit_code_of(process) for rank, process in enumerate(context._pc.processes)}
    return {}


def read_arguments_of_close(
    death_sig: signal.Signals = signal.SIGTERM, timeout: float = 30, *_args: Any, **_kwargs: Any
) -> tuple[signal.Signals, float]:
    """Return the two arguments of torch's ``_close`` that we need. The default timeout is that of torch."""
    return death_sig, timeout


def has_returned(context: Any, local_rank: int) -> bool:
    """Whether the function of a worker has returned: torch has its value, or that is still in its queue."""
    with suppress(AttributeError, LookupError, OSError):
        return local_rank in context._return_values or not context._ret_vals[local_rank].empty()
    return False


def _exit_code_of(process: Any) -> Callable[[], int | None]:
    return lambda: process.exitcode
