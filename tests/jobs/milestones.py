"""Finds a job's last progress in its files, so that waits and pytest's timeout can count from there.

Only a *milestone* is progress: a launcher enters a round, or a worker reports an event for the first time in its life.
Further steps and other lines of a log are none. Many tests wait for what must interrupt a job that trains on, and
those must not pass because a long timeout of the product has ended.
"""

from __future__ import annotations

import json
import re
import signal
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from scripts.patience import Wait

ENTERS_A_ROUND = re.compile(r"\[rdzv\] ([\d-]+ [\d:,]+) INFO Round \d+ begins")

_watched: set[Path] = set()
"""The files and folders of the jobs of the running test."""


def watch(path: Path) -> None:
    """Let the progress in this log or folder extend the timeout of the running test."""
    _watched.add(path)


def begin_wait(patience: float, *paths: Path) -> Wait:
    """Begin a wait for the job that writes these logs, or into these folders."""
    _watched.update(paths)
    return Wait(patience, lambda: find_last(paths))


def extend_timeout(seconds: float) -> None:
    """Let pytest-timeout's alarm, which has just been set for a test, count from the progress of that test's jobs."""
    _watched.clear()
    wait = Wait(seconds, lambda: find_last(list(_watched)))
    fail_test = signal.getsignal(signal.SIGALRM)

    def on_alarm(*arguments: object) -> None:
        if seconds_left := wait.seconds_left():
            signal.setitimer(signal.ITIMER_REAL, seconds_left)
        else:
            fail_test(*arguments)

    signal.signal(signal.SIGALRM, on_alarm)


def find_last(paths: Iterable[Path]) -> float | None:
    """Return the time of the last milestone in these logs and folders, on the monotonic clock."""
    times = []
    for path in paths:
        files = [*path.glob("*.jsonl"), *path.glob("*log")] if path.is_dir() else [path]
        for file in files:
            with suppress(OSError):  # it is not there yet, or is a folder
                text = file.read_text(errors="replace")
                times += _find_first_events(text) if file.suffix == ".jsonl" else _find_rounds(text)
    return max(times, default=None)


def _find_first_events(diary: str) -> Iterator[float]:
    """Read one worker's progress file. Each of its lives starts with the event ``begun``."""
    seen = set()
    for line in diary.split("\n")[:-1]:  # the last may be half written
        entry = json.loads(line)
        event = entry["event"]
        if event == "begun":
            seen.clear()
        if event not in seen:
            seen.add(event)
            yield entry["at"]


def _find_rounds(log: str) -> Iterator[float]:
    for logged_at in ENTERS_A_ROUND.findall(log):
        age_seconds = time.time() - datetime.fromisoformat(logged_at).timestamp()
        if age_seconds >= 0:  # otherwise the launcher has another time zone
            yield time.monotonic() - age_seconds
