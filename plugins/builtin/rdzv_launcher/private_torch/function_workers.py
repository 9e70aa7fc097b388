"""Keeps the agent's check from stopping workers that are functions, as with ``elastic_launch`` or ``--run-path``.

That check polls ``ProcessContext.join()`` of ``torch.multiprocessing``. If one worker has failed, ``join()`` itself
sends the others SIGTERM, and SIGKILL 30 s later, even if they are saving.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing import connection
from typing import Any


class WorkerEndsError(Exception):
    """Ends the agent's check early: a worker has failed, or is exiting and has no exit status yet."""


@contextmanager
def without_stopping_functions(context: Any) -> Iterator[None]:
    """Let a poll of torch's ``PContext`` raise :class:`WorkerEndsError` meanwhile, where it would stop workers."""
    process_context = getattr(context, "_pc", None)
    if process_context is None:  # the workers are commands
        yield
        return

    torchs_join = process_context.join

    def join(timeout: float | None = None, *args: Any, **kwargs: Any) -> bool:
        if timeout is None:  # no poll: all functions have returned, and torch waits for their processes
            return bool(torchs_join(None, *args, **kwargs))
        return _have_succeeded(process_context.processes)

    process_context.join = join
    try:
        yield
    finally:
        del process_context.join


def _have_succeeded(processes: list[Any]) -> bool:
    """Whether all processes have exited with 0. Raises :class:`WorkerEndsError` if one may have failed."""
    # A sentinel is a pipe that closes as its process exits. That can be well before the process has an exit status.
    closed = connection.wait([process.sentinel for process in processes], timeout=0)

    # torch must not go on with its check. It would wait for ever for a return value that a dead worker has half sent.
    if any(process.exitcode != 0 for process in processes if process.sentinel in closed):
        raise WorkerEndsError
    return len(closed) == len(processes)
