"""Converts our errors to torch's, which the agent catches."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import TracebackType

from torch.distributed.elastic.rendezvous import api as torch_api

from rdzv_core.dynamic.runtime.handler import DynamicRendezvousHandler
from rdzv_core.errors import RendezvousClosedError, RendezvousError, RendezvousGracefulExitError
from rdzv_core.options import OptionError
from rdzv_core.torchrun.agent import under_the_launcher
from rdzv_core.torchrun.status import exit_status, part_after

logger = logging.getLogger(__name__)


def as_torch_error(error: RendezvousError) -> Exception:
    """Return the error in torch's class of the same name, or in that of its nearest base."""
    name = next(kind.__name__ for kind in type(error).__mro__ if hasattr(torch_api, kind.__name__))
    counterpart: type[Exception] = getattr(torch_api, name)
    return counterpart(str(error))


@contextmanager
def torch_errors(handler: DynamicRendezvousHandler | None = None) -> Iterator[None]:
    """Raise our errors as torch's, or end torchrun with the status that fits what ``handler`` knows."""
    try:
        yield
    except RendezvousError as error:
        if error.story:
            logger.debug("The last decisions before an error were:\n%s", "\n".join(error.story))
        outcome, is_replaced = (handler.outcome, handler.options["fail_when_drained"]) if handler else (None, False)
        raise ending_with(exit_status(outcome, part_after(error, outcome, is_replaced=is_replaced)), error) from None


def ending_with(status: int, error: RendezvousError) -> BaseException:
    """Return what to raise so that torchrun exits with this status. Any error makes it 1.

    A library that runs torch's agent always gets torch's error, so that its own process goes on.
    """
    if status != 1 and under_the_launcher():
        logger.log(logging.ERROR if status else logging.INFO, "Exiting with status %d. %s", status, error)
        return SystemExit(status)
    if status and isinstance(error, RendezvousGracefulExitError):  # torch's agent would swallow it
        error = RendezvousClosedError(error.message)
    return as_torch_error(error)


def print_errors_without_trace() -> None:
    """Let Python print our errors that end torchrun without their trace, which only shows torch's own code."""
    if under_the_launcher() and sys.excepthook is sys.__excepthook__ and not logger.isEnabledFor(logging.DEBUG):
        sys.excepthook = _print_error


def _print_error(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    if isinstance(error, torch_api.RendezvousError | OptionError):
        error, trace = error.with_traceback(None), None
        error.__cause__ = error.__context__ = None
    sys.__excepthook__(kind, error, trace)
