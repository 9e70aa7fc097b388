"""Starts the threads of a node. None of them keeps the process alive."""

from __future__ import annotations

import threading
from collections.abc import Callable
from queue import SimpleQueue


def start_thread(name: str, work: Callable[[], None]) -> None:
    """Run ``work`` in a new thread."""
    threading.Thread(target=work, name=f"rdzv-{name}", daemon=True).start()


class SideTasks:
    """Runs tasks that may hang, each at once. One thread stays for the next task: waking is cheaper than starting."""

    def __init__(self) -> None:
        self._tasks: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._busy = threading.Lock()
        self._has_thread = False

    def run(self, task: Callable[[], None]) -> None:
        """Start a task."""
        if not self._busy.acquire(blocking=False):
            start_thread("task", task)
            return
        self._tasks.put(task)
        if not self._has_thread:
            self._has_thread = True
            start_thread("tasks", self._serve)

    def _serve(self) -> None:
        for task in iter(self._tasks.get, None):
            task()
            self._busy.release()

    def close(self) -> None:
        """Let the thread end after its task."""
        self._tasks.put(None)
