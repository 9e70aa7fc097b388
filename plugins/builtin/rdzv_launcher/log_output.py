"""Where the log of a launcher or a worker goes, if its program has not configured logging."""

from __future__ import annotations

import logging
import os
import sys
from typing import TextIO

from rdzv_core.text import clean


class _Handler(logging.StreamHandler[TextIO]):
    """Lets a signal end the launcher even if it arrives while a line is written."""

    def handleError(self, record: logging.LogRecord) -> None:
        # torch's handler of SIGTERM raises this. logging would take it for a fault of the stream, and go on.
        error = sys.exception()
        if error is not None and type(error).__name__ == "SignalException":
            raise error
        super().handleError(record)


def make_log_visible() -> None:
    """Log to stderr if logging is not configured: Python would drop our INFO lines."""
    log = logging.getLogger("rdzv_core")
    if log.hasHandlers():
        return

    handler = _Handler(sys.stderr)
    handler.setFormatter(logging.Formatter("[rdzv] %(asctime)s %(levelname)s %(message)s"))
    log.addHandler(handler)
    log.propagate = False  # a handler that the root logger gets later would print each line again
    set_log_level()


def set_log_level() -> None:
    """Follow torchrun's variable ``LOGLEVEL``."""
    name = clean(os.environ.get("LOGLEVEL", "INFO")).upper()
    level = logging.getLevelName(name)  # a string if the name is unknown
    logging.getLogger("rdzv_core").setLevel(level if isinstance(level, int) else logging.INFO)
