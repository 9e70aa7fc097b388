"""Prepares a process that plays schedules. A pool cannot import this from ``__main__.py``."""

from __future__ import annotations

import gc
import logging


def set_up_process() -> None:
    logging.getLogger("rdzv_core").addHandler(logging.NullHandler())  # nodes warn of other run keys
    gc.set_threshold(100_000)  # frequent collections find little, and take a twentieth of the time
