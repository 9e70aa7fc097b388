"""Where the log of a launcher or a worker goes, if its program has not configured logging."""

from __future__ import annotations

import logging
import os
import sys

from rdzv_core.text import clean


def make_log_visible() -> None:
    """Log to stderr if logging is not configured: Python would drop our INFO lines."""
    log = logging.getLogger("rdzv_core")
    if log.hasHandlers():
        return

    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(logging.Formatter("[rdzv] %(asctime)s %(levelname)s %(message)s"))
    log.addHandler(handler)
    log.propagate = False  # a handler that the root logger gets later would print each line again
    set_log_level()


def set_log_level() -> None:
    """Follow torchrun's variable ``LOGLEVEL``."""
    name = clean(os.environ.get("LOGLEVEL", "INFO")).upper()
    level = logging.getLevelName(name)  # a string if the name is unknown
    logging.getLogger("rdzv_core").setLevel(level if isinstance(level, int) else logging.INFO)
