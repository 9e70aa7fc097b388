"""Gives our errors torch's classes too, which the agent catches."""

from __future__ import annotations

import logging
import pickle
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial
from types import TracebackType
from typing import Any

from torch.distributed.elastic.rendezvous import api as torch_api

from rdzv_core.discovery import PluginError
from rdzv_core.errors import (
    RendezvousClosedError,
    RendezvousError,
    RendezvousGracefulExitError,
    RendezvousVetoError,
    see,
)
from rdzv_core.options import OptionError
from rdzv_engine.for_launcher import DynamicRendezvousHandler
from rdzv_launcher.log import log_of
from rdzv_launcher.private_torch.agent import under_the_launcher
from rdzv_launcher.rules.status import LauncherResult, exit_status, result_after

logger = logging.getLogger("rdzv_core.torchrun")

_LAST_LINE = "rdzv_last_line"
"""The attribute of an exception that ends a failed job."""

_UNPICKLE = "loads(create_both)(args) if __import__('sys').modules.get('rdzv_core') else torchs_class(*args)"
"""How a pickled error comes back: with both classes in a process that uses rdzv-core, and as torch's in any other.

It is text, because a pickle can name only functions that the loading process has.
"""


def as_torch_error(error: RendezvousError, *, is_failure: bool = False) -> Exception:
    """Return a copy of the error that also has torch's class of the same name, or that of its nearest base.

    With ``is_failure``, it is never a graceful exit for torch, whose agent would swallow that.
    """
    kinds: tuple[type[RendezvousError], ...] = (type(error),)
    if is_failure and isinstance(error, RendezvousGracefulExitError):
        kinds = (RendezvousClosedError, *kinds) if isinstance(error, RendezvousVetoError) else (RendezvousClosedError,)
    both = _create(kinds, error.args)
    vars(both).update(vars(error))
    return both


def _create(kinds: tuple[type[RendezvousError], ...], args: tuple[object, ...]) -> Exception:
    return Exception.__new__(_with_torchs(kinds), *args)  # a plugin's subclass may have another constructor


@cache
def _with_torchs(kinds: tuple[type[RendezvousError], ...]) -> type[Exception]:
    """Return a subclass of these classes and of torch's. Python prints it as torch's."""
    name = next(kind.__name__ for kind in kinds[0].__mro__ if hasattr(torch_api, kind.__name__))
    torchs_class = getattr(torch_api, name)

    def reduce(error: Exception) -> tuple[Any, ...]:
        names = {
            "loads": pickle.loads,
            "create_both": pickle.dumps(partial(_create, kinds)),
            "torchs_class": torchs_class,
            "args": error.args,
        }
        return eval, (_UNPICKLE, names), vars(error)

    return type(name, (*kinds, torchs_class), {"__module__": torch_api.__name__, "__reduce__": reduce})


@contextmanager
def torch_errors(handler: DynamicRendezvousHandler | None = None) -> Iterator[None]:
    """Raise our errors as torch's, or end torchrun with the status that fits what ``handler`` knows."""
    try:
        yield
    except RendezvousError as error:
        if isinstance(error, torch_api.RendezvousError):
            raise  # already converted
        if error.story:
            logger.debug("The last decisions before an error were:\n%s", "\n".join(error.story))
        outcome, is_replaced = (handler.outcome, handler.options["fail_when_drained"]) if handler else (None, False)
        result = result_after(error, outcome, is_replaced=is_replaced)
        line = last_line(handler) if handler and result is LauncherResult.STAYED else ""
        raise ending_with(exit_status(outcome, result), error, line) from None


def last_line(handler: DynamicRendezvousHandler, own_reason: str = "") -> str:
    """Return the line with which a failed job ends on every node, the cause first; empty if it has not failed.

    ``own_reason`` is for a node that has failed, and could not learn the verdict.
    """
    closed = handler.news.closed
    reason = closed.reason if closed and handler.outcome in ("failed", "no progress") else own_reason
    entry = f" {see('It restarts again and again')}" if handler.outcome == "no progress" else ""
    summary = log_of(handler).experience.describe("The job has had") or "The job has ended."
    return reason and f"Failed: {reason.rstrip('.')}. {summary}{entry}"


def ending_with(status: int, error: RendezvousError, line: str = "") -> BaseException:
    """Return what to raise so that torchrun exits with this status, and prints ``line`` last. Any error makes it 1.

    A library that runs torch's agent always gets torch's error, so that its own process goes on.
    """
    ending: BaseException = as_torch_error(error, is_failure=bool(status))
    if status != 1 and under_the_launcher():
        ending = SystemExit(status)
        if not line:
            entry = f" {see('It exited with N')}" if status else ""
            logger.log(logging.ERROR if status else logging.INFO, "Exiting with status %d. %s%s", status, error, entry)
    return with_last_line(ending, line)


def with_last_line(error: BaseException, line: str) -> BaseException:
    """Let :func:`log_last_line` find this line."""
    vars(error)[_LAST_LINE] = line
    return error


def log_last_line(error: BaseException | None) -> None:
    """After the node has left: log the last line of ``error``, unless that happens when Python prints the error."""
    is_printed = sys.excepthook is _print_error and under_the_launcher() and isinstance(error, Exception)
    if error is not None and not is_printed and (line := vars(error).pop(_LAST_LINE, "")):
        logger.error("%s", line)


def print_errors_without_trace() -> None:
    """Let Python print our errors that end torchrun without their trace, which only shows torch's own code."""
    if under_the_launcher() and sys.excepthook is sys.__excepthook__ and not logger.isEnabledFor(logging.DEBUG):
        sys.excepthook = _print_error


def _print_error(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    line = getattr(error, _LAST_LINE, "")
    is_ours = isinstance(error, torch_api.RendezvousError | OptionError)
    is_ours |= isinstance(error, PluginError) and error.__cause__ is None  # a failed import keeps its trace
    if is_ours:
        error, trace = error.with_traceback(None), None
        error.__cause__ = error.__context__ = None
    if not (line and is_ours and logger.isEnabledFor(logging.ERROR)):  # else the line says the same
        sys.__excepthook__(kind, error, trace)
    if line:
        logger.error("%s", line)
