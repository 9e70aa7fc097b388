"""Notices the end of a launcher that runs torchrun as its child. SIGTERM ends such a launcher, and goes no further."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress

PAUSE = 0.25
"""Seconds between two looks."""


def find_python_parent() -> int | None:
    """Return the parent if it is a Python program in this process group, as ``subprocess.run()`` leaves it.

    Any other parent may end in a healthy job: a shell after ``nohup``, or a program that starts a new session.
    """
    parent = os.getppid()
    with suppress(OSError):
        is_python = os.path.basename(os.readlink(f"/proc/{parent}/exe")).startswith("python")
        if is_python and os.getpgid(parent) == os.getpgrp():
            return parent
    return None


def watch_parent(parent: int, on_end: Callable[[], None], stop: threading.Event) -> None:
    """Call ``on_end`` when ``parent`` has ended. Returns then, or when ``stop`` is set."""
    while not stop.wait(PAUSE):
        if os.getppid() != parent:
            on_end()
            return
