"""Finds the threads of the product that a test has left at work. They would disturb the tests of later files."""

from __future__ import annotations

import gc
import sys
import threading
import time
import traceback
from collections.abc import Collection

PATIENCE = 75.0
"""Seconds for the threads of a closed handler to end. That is longer than the timeout of any call in the tests."""

IDLE = {
    "rdzv-event-hooks": "It waits for the next event of its hooks, and makes no call by itself.",
    "rdzv-checkpoints_0": "The pool of a Checkpoints waits for the next save, and ends with that object.",
    "rdzv-writer_0": "The same, for the pool that writes a dict of objects.",
    "rdzv-nats": "The example's one event loop serves all backends of a process. Closed ones leave it no work.",
}
"""The threads that may stay, by name, each with the reason why it does no harm."""


class ThreadWatch:
    """Notes which test has started each thread. A fixture of a whole file may keep threads until the file ends."""

    def __init__(self) -> None:
        self._earlier = set(threading.enumerate())
        self._started_by: dict[threading.Thread, str] = {}

    def note_new_threads(self, test: str) -> None:
        for thread in self._working_threads():
            self._started_by.setdefault(thread, test)

    def find_leftovers(self) -> list[str]:
        """Wait for the threads to end, and describe those that do not."""
        if self._working_threads():
            gc.collect()  # a handler that nothing refers to withdraws

        deadline = time.monotonic() + PATIENCE
        while self._working_threads() and time.monotonic() < deadline:
            time.sleep(0.01)
        return [self._describe(thread) for thread in self._working_threads()]

    def _working_threads(self) -> list[threading.Thread]:
        new = (thread for thread in threading.enumerate() if thread not in self._earlier)
        return [thread for thread in new if thread.name.startswith("rdzv-") and not _is_idle(thread)]

    def _describe(self, thread: threading.Thread) -> str:
        frame = sys._current_frames().get(thread.ident)
        stack = "".join(traceback.format_stack(frame)) if frame else ""
        return f"{self._started_by.get(thread, 'a fixture')} has left {thread.name}:\n{stack}"


def await_threads(name: str, *, except_for: Collection[threading.Thread]) -> None:
    """Wait for the threads whose names contain ``name`` to end."""
    for thread in set(threading.enumerate()).difference(except_for):
        if name in thread.name:
            thread.join(PATIENCE)


def _is_idle(thread: threading.Thread) -> bool:
    # python-etcd cannot interrupt a request. So the thread of a closed watch waits for up to 30 s for its last answer.
    if thread.name == "rdzv-etcd-v2":
        listen = getattr(thread, "_target", None)  # a thread drops it at its end
        return listen is None or listen.__self__.is_closed
    return thread.name in IDLE
