"""The thread that waits for a background save, that uploads, and that cleans up after a save."""

from __future__ import annotations

import logging
import os
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

logger = logging.getLogger("rdzv_core.worker")


class Background:
    """Runs one task at a time. A task only waits and touches files, and never runs a collective."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "rdzv-checkpoints")
        self._task: Future[None] | None = None

    def start(self, task: Callable[[], None]) -> None:
        """Start a task, once the previous task has ended."""
        self.wait()  # so that no error is lost
        self._task = self._thread.submit(self._run, task)

    def wait_at_exit(self) -> None:
        """Let a task end before Python closes all pools of threads. An upload needs them, as to look up a host."""
        reference = weakref.ref(self)
        owner_pid = os.getpid()

        def wait_for_task() -> None:
            background = reference()
            is_fork = os.getpid() != owner_pid  # a process of a DataLoader has the task, but not its thread
            if background and background._task and not is_fork:
                background._task.exception()

        threading._register_atexit(wait_for_task)  # type: ignore[attr-defined]

    def is_busy(self) -> bool:
        """Whether a task still runs."""
        return self._task is not None and not self._task.done()

    def raise_if_failed(self) -> None:
        """Like :meth:`wait`, but do not wait."""
        if not self.is_busy():
            self.wait()

    def wait(self) -> None:
        """Wait for the task. Raise what it has raised, now and in each later call."""
        if self._task is not None:
            self._task.result()

    @staticmethod
    def _run(task: Callable[[], None]) -> None:
        try:
            task()
        except BaseException:  # torch's CheckpointException is no Exception
            logger.exception("A checkpoint has failed in the background.")  # the script may never call us again
            raise
