"""Converts our errors to torch's, which the agent catches."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from traceback import walk_stack
from types import TracebackType

from torch.distributed.elastic.rendezvous import api as torch_api

from rdzv_core.errors import (
    RendezvousError,
    RendezvousGracefulExitError,
    RendezvousNoProgressError,
    RendezvousVetoError,
)
from rdzv_core.options import OptionError

logger = logging.getLogger(__name__)


EXIT_STATUSES: dict[type[RendezvousError], int] = {RendezvousVetoError: 69, RendezvousNoProgressError: 70}
"""Errors that a scheduler can tell by torchrun's exit status: ``EX_UNAVAILABLE`` and ``EX_SOFTWARE`` of sysexits.h."""


def as_torch_error(error: RendezvousError) -> Exception:
    """Return the error in torch's class of the same name, or in that of its nearest base."""
    name = next(kind.__name__ for kind in type(error).__mro__ if hasattr(torch_api, kind.__name__))
    counterpart: type[Exception] = getattr(torch_api, name)
    return counterpart(str(error))


@contextmanager
def torch_errors() -> Iterator[None]:
    """Raise our errors as torch's.

    When a job ends without a spare node, its torchrun exits by ``SystemExit(0)``: the only way to status 0 without a
    trace. A library that runs torch's agent gets torch's graceful-exit error instead, so that its own process goes on.
    """
    try:
        yield
    except RendezvousGracefulExitError as error:
        if under_the_launcher():
            raise SystemExit(0) from None
        raise as_torch_error(error) from None
    except RendezvousError as error:
        if error.story:
            logger.debug("The last decisions before an error were:\n%s", "\n".join(error.story))
        if (status := EXIT_STATUSES.get(type(error))) and under_the_launcher():
            logger.error("Exiting with status %d. %s", status, error)  # noqa: TRY400 - the trace is only torch's
            raise SystemExit(status) from None
        raise as_torch_error(error) from None


def print_errors_without_trace() -> None:
    """Let Python print our errors that end torchrun without their trace, which only shows torch's own code."""
    if under_the_launcher() and sys.excepthook is sys.__excepthook__ and not logger.isEnabledFor(logging.DEBUG):
        sys.excepthook = _print_error


def _print_error(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    if isinstance(error, torch_api.RendezvousError | OptionError):
        error, trace = error.with_traceback(None), None
        error.__cause__ = error.__context__ = None
    sys.__excepthook__(kind, error, trace)


def under_the_launcher() -> bool:
    """Return whether torchrun calls us, and not a library with torch's agent."""
    files = (frame.f_code.co_filename for frame, _ in walk_stack(sys._getframe()))
    return any(file.replace("\\", "/").endswith("torch/distributed/run.py") for file in files)
