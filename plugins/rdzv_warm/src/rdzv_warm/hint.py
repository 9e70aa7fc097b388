"""Suggests warm workers once, after a restart whose imports took long.

Nothing in an ordinary worker reports how long its imports take. So the launcher measures the CPU time that a worker
uses before it opens its first connection.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from time import monotonic

from rdzv_warm import guesses

logger = logging.getLogger("rdzv_core.warm")

INTERVAL = 0.1
"""Seconds between two looks at the new workers."""

LONGEST_WATCH = 300.0
"""Seconds after a restart for which we wait for a new worker's first connection."""

_launchers: dict[int, _Hint] = {}
"""By the thread of the agent."""


@contextmanager
def suggest_warm_workers() -> Iterator[None]:
    """Watch the restarts of the agent that runs in this thread."""
    thread = threading.get_native_id()
    hint = _Hint(thread)
    _launchers[thread] = hint
    try:
        yield
    finally:
        _launchers.pop(thread, None)
        hint.is_over.set()


def note_round() -> None:
    """The agent of this thread is about to start its workers."""
    if hint := _launchers.get(threading.get_native_id()):
        hint.note_round()


class _Hint:
    def __init__(self, thread: int) -> None:
        self.is_over = threading.Event()
        self._children = Path(f"/proc/self/task/{thread}/children")
        self._rounds = 0

    def note_round(self) -> None:
        self._rounds += 1
        is_restart = self._rounds > 1
        if not is_restart or self.is_over.is_set():
            return
        with suppress(OSError, RuntimeError):  # an error would keep the node out of its round
            arguments = self._rounds, set(self._read_children())
            threading.Thread(target=self._watch, args=arguments, name="rdzv-warm-hint", daemon=True).start()

    def _watch(self, round_number: int, old_children: set[str]) -> None:
        """Wait for a new worker's first connection. If it has used much CPU time by then, suggest warm workers."""
        began = monotonic()
        while not self.is_over.wait(INTERVAL):
            has_next_round_begun = round_number != self._rounds
            if has_next_round_begun or monotonic() >= began + LONGEST_WATCH:
                return
            with suppress(OSError):  # the worker has just ended, or closed a file
                workers = [pid for pid in self._read_children() if pid not in old_children]
                if not workers:  # the agent has not started them yet
                    continue
                worker = Path("/proc", workers[0])  # all run the same program, so one is enough
                if _has_socket(worker):
                    if _cpu_seconds(worker) >= guesses.SLOW_START:
                        self._log_suggestion(monotonic() - began)
                    return

    def _read_children(self) -> list[str]:
        return self._children.read_text().split()

    def _log_suggestion(self, seconds: float) -> None:
        self.is_over.set()
        logger.info(
            "After this restart, a worker needed %.0f s until its first connection. Most programs spend that time on "
            "imports. To run them in advance, set RDZV_WARM_WORKERS=true.",
            seconds,
        )


def _has_socket(process: Path) -> bool:
    """The standard streams do not count: under systemd, stdout is a socket too."""
    return any(int(file.name) > 2 and os.readlink(file).startswith("socket:") for file in (process / "fd").iterdir())


def _cpu_seconds(process: Path) -> float:
    fields = (process / "stat").read_bytes().rpartition(b")")[2].split()  # after the name, which may hold spaces
    user, system = fields[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
