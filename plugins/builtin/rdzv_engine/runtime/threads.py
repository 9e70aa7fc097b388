"""Starts the threads of a node. None of them keeps the process alive."""

from __future__ import annotations

import threading
from collections.abc import Callable


def start_thread(name: str, work: Callable[[], None]) -> None:
    """Run ``work`` in a new thread."""
    threading.Thread(target=work, name=f"rdzv-{name}", daemon=True).start()


def start_task(task: Callable[[], None]) -> None:
    """Run ``task`` in a new thread; in this one if the system allows no more."""
    try:
        start_thread("task", task)
    except RuntimeError:
        task()
