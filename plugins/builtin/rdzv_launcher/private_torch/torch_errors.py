"""Gives our errors torch's classes too, which the agent catches, and decides how an error ends torchrun.

The *last line* says why a job has failed. It travels with the exception, so that it is logged after torch's own report.
"""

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
        # The first class decides which of torch's the copy gets. A caller can still catch a veto as such.
        if isinstance(error, RendezvousVetoError):
            kinds = (RendezvousClosedError, type(error))
        else:
            kinds = (RendezvousClosedError,)

    converted = _create(kinds, error.args)
    vars(converted).update(vars(error))
    return converted


def _create(kinds: tuple[type[RendezvousError], ...], args: tuple[object, ...]) -> Exception:
    return Exception.__new__(_with_torchs(kinds), *args)  # a plugin's subclass may have another constructor


@cache
def _with_torchs(kinds: tuple[type[RendezvousError], ...]) -> type[Exception]:
    """Return a subclass of these classes and of torch's. Python prints it as torch's."""
    # torch lacks some of our classes. The nearest base that it has takes their place.
    name = next(kind.__name__ for kind in kinds[0].__mro__ if hasattr(torch_api, kind.__name__))
    torchs_class = getattr(torch_api, name)

    def reduce(error: Exception) -> tuple[Any, ...]:
        # The values are for _UNPICKLE. create_both is a pickle of its own, which only a process with rdzv-core opens.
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

        outcome = None
        is_replaced = False
        if handler is not None:
            outcome = handler.outcome
            is_replaced = handler.options["fail_when_drained"]  # the user has a scheduler that replaces this node
        result = result_after(error, outcome, is_replaced=is_replaced)

        # Only a launcher that has stayed until the end of its job reports the job's failure.
        line = ""
        if handler is not None and result is LauncherResult.STAYED:
            line = last_line(handler)
        raise ending_with(exit_status(outcome, result), error, line) from None


def last_line(handler: DynamicRendezvousHandler, own_reason: str = "") -> str:
    """Return the line with which a failed job ends on every node, the cause first; empty if it has not failed.

    ``own_reason`` is for a node that has failed, and could not learn why the run was closed.
    """
    closed = handler.news.closed
    reason = own_reason
    if closed and handler.outcome in ("failed", "no progress"):
        reason = closed.reason
    if not reason:
        return ""

    link = f" {see('It restarts again and again')}" if handler.outcome == "no progress" else ""
    summary = log_of(handler).summary.describe("The job has had") or "The job has ended."
    return f"Failed: {reason.rstrip('.')}. {summary}{link}"


def ending_with(status: int, error: RendezvousError, line: str = "") -> BaseException:
    """Return what to raise so that torchrun exits with this status, and prints ``line`` last. Any error makes it 1.

    A library that runs torch's agent always gets torch's error, so that its own process goes on.
    """
    ending: BaseException = as_torch_error(error, is_failure=status != 0)
    if status != 1 and under_the_launcher():
        ending = SystemExit(status)
        if not line:  # Python prints nothing for SystemExit, so the user would not learn the cause
            _log_exit(status, error)
    return with_last_line(ending, line)


def _log_exit(status: int, error: RendezvousError) -> None:
    level = logging.ERROR if status else logging.INFO
    link = f" {see('It exited with N')}" if status else ""
    logger.log(level, "Exiting with status %d. %s%s", status, error, link)


def with_last_line(error: BaseException, line: str) -> BaseException:
    """Let :func:`log_last_line` find this line."""
    vars(error)[_LAST_LINE] = line
    return error


def log_last_line(error: BaseException | None) -> None:
    """After the node has left: log the last line of ``error``, unless that happens when Python prints the error."""
    # Python calls no hook for SystemExit, which is no Exception.
    will_be_printed = sys.excepthook is _print_error and under_the_launcher() and isinstance(error, Exception)
    if error is None or will_be_printed:
        return

    line = vars(error).pop(_LAST_LINE, "")  # it is removed, so that it is logged once
    if line:
        logger.error("%s", line)


def print_errors_without_trace() -> None:
    """Let Python print our errors that end torchrun without their trace, which only shows torch's own code."""
    if not under_the_launcher():  # the process is a user's own program
        return

    has_other_hook = sys.excepthook is not sys.__excepthook__
    if not has_other_hook and not logger.isEnabledFor(logging.DEBUG):  # LOGLEVEL=DEBUG asks for the trace
        sys.excepthook = _print_error


def _print_error(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """Take the place of ``sys.excepthook``: print the error, and then log its last line."""
    line = getattr(error, _LAST_LINE, "")
    needs_trace = _needs_trace(error)
    if not needs_trace:
        trace = None
        error = error.with_traceback(None)
        error.__cause__ = None
        error.__context__ = None

    # Without its trace, the error says no more than the last line does.
    is_replaced_by_line = bool(line) and not needs_trace and logger.isEnabledFor(logging.ERROR)
    if not is_replaced_by_line:
        sys.__excepthook__(kind, error, trace)
    if line:
        logger.error("%s", line)


def _needs_trace(error: BaseException) -> bool:
    """The text of our errors says all that a user needs."""
    if isinstance(error, torch_api.RendezvousError | OptionError):
        return False
    if isinstance(error, PluginError):
        return error.__cause__ is not None  # a failed import keeps its trace
    return True
