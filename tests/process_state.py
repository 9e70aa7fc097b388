"""Settings of the whole process that a test must not leave changed, because later tests would inherit them."""

from __future__ import annotations

import ctypes
import logging
import signal
import sys
from typing import Any, NamedTuple

PR_SET_CHILD_SUBREAPER = 36
PR_GET_CHILD_SUBREAPER = 37
LIBC = ctypes.CDLL(None)

SIGNALS = sorted(signal.valid_signals() - {signal.SIGALRM})  # pytest-timeout resets SIGALRM when a test fails


class LoggerSettings(NamedTuple):
    """The defaults are the settings of a new logger."""

    level: int = logging.NOTSET
    propagate: bool = True
    disabled: bool = False
    handlers: tuple[logging.Handler, ...] = ()
    filters: tuple[Any, ...] = ()


class ProcessState:
    """A snapshot of the subreaper flag, the signal handlers and our loggers."""

    def __init__(self) -> None:
        self._is_subreaper = is_subreaper()
        self._signal_handlers = {number: signal.getsignal(number) for number in SIGNALS}
        self._loggers = {logger: settings_of(logger) for logger in our_loggers()}

    def restore(self) -> list[str]:
        """Undo all changes since the snapshot, and return a description of each."""
        changes = []

        if is_subreaper() != self._is_subreaper:
            changes.append(f"the subreaper flag is {is_subreaper()}")
            LIBC.prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(self._is_subreaper), 0, 0, 0)

        for number, handler in self._signal_handlers.items():
            if signal.getsignal(number) != handler:
                changes.append(f"the handler of {number!r} is {signal.getsignal(number)!r}")
                signal.signal(number, handler)

        for logger in our_loggers():
            settings = self._loggers.get(logger, LoggerSettings())
            if settings_of(logger) != settings:
                changes.append(f"the logger {logger.name} has {settings_of(logger)}")
                configure(logger, settings)

        return changes


def is_subreaper() -> bool:
    """Whether this process adopts the orphans among its descendants."""
    if sys.platform != "linux":
        return False

    flag = ctypes.c_int()
    LIBC.prctl(PR_GET_CHILD_SUBREAPER, ctypes.byref(flag), 0, 0, 0)
    return bool(flag.value)


def our_loggers() -> list[logging.Logger]:
    names = list(logging.root.manager.loggerDict)  # a copy, because another thread may add a logger
    return [logging.getLogger(name) for name in names if name.startswith("rdzv")]


def settings_of(logger: logging.Logger) -> LoggerSettings:
    return LoggerSettings(
        level=logger.level,
        propagate=logger.propagate,
        disabled=logger.disabled,
        # pytest adds its own handlers to a logger that does not propagate, and removes them after the test.
        handlers=tuple(handler for handler in logger.handlers if type(handler).__module__ != "_pytest.logging"),
        filters=tuple(logger.filters),
    )


def configure(logger: logging.Logger, settings: LoggerSettings) -> None:
    logger.setLevel(settings.level)
    logger.propagate = settings.propagate
    logger.disabled = settings.disabled
    logger.handlers = list(settings.handlers)
    logger.filters = list(settings.filters)
