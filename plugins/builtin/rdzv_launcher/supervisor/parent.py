"""Notices the end of a launcher that runs torchrun as its child. SIGTERM ends such a launcher, and goes no further."""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from rdzv_launcher.proc import processes, system_calls

PAUSE = 0.25
"""Seconds between two looks."""

LOOKS = 40
"""So many of the last looks count."""


def find_python_parent() -> int | None:
    """Return the parent if it is a Python program in this process group, as ``subprocess.run()`` leaves it.

    Any other parent may end in a healthy job: a shell after ``nohup``, or a program that starts a new session.
    """
    parent = os.getppid()
    with suppress(OSError):
        if processes.is_python(parent) and os.getpgid(parent) == os.getpgrp():
            return parent
    return None


def watch_parent(parent: int, on_end: Callable[[], None], stop: threading.Event) -> None:
    """Call ``on_end`` if ``parent`` ends while it waits for its child. Return at its end, or when ``stop`` is set.

    A parent that only submits the job does not wait for its child, and its end means nothing.
    """
    has_waited: deque[bool] = deque(maxlen=LOOKS)
    while os.getppid() == parent:
        has_waited.append(system_calls.waits_for_child(parent))
        if stop.wait(PAUSE):
            return

    # This process has got another parent, so the old one has ended. A process takes a while to end, and does not wait
    # in that time. So the last look alone would mislead, and the majority of the recent looks decides.
    has_mostly_waited = has_waited.count(True) >= has_waited.count(False)
    if has_waited and has_mostly_waited:
        on_end()
