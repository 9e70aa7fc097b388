"""Finds out whether this worker's DataLoaders delay the job, and are slower than those of the other workers.

Waiting alone is no evidence. If loading limits a job, only the slowest worker waits, however small the difference.
torch has no hook for either time, so this wraps its private classes. Without them, it measures nothing.
"""

from __future__ import annotations

import mmap
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import cache, wraps
from time import monotonic
from typing import Any

SAMPLES = 16
"""Times are means over so many steps: the processes of a loader may deliver their batches in bursts."""

_MICROSECONDS_PER_SECOND = 1e6

SLOW = 1.5
"""A loader is slow if it takes so many times as long as the others."""

_waited = threading.local()
"""Its attribute ``seconds`` is how long this thread has waited for batches in all."""

_last_batch = memoryview(mmap.mmap(-1, 8)).cast("d")
"""The seconds for making the last batch, divided by the loader's processes. These write it if they are forks."""


class Loading:
    """The loading in the last steps of this worker."""

    def __init__(self) -> None:
        self._waits: deque[float] = deque(maxlen=SAMPLES)
        self._batches: deque[float] = deque(maxlen=SAMPLES)
        self._waited_before: float | None = None
        """The total wait when the loading for this step began; None if this step does not count."""
        self.delay = 0.0
        """Seconds by which a slow loader delays each step; 0 if it is not slow."""

    def begin(self) -> None:
        """The batches of the next step are loaded now."""
        self._waited_before = _seconds_waited()

    def skip(self) -> None:
        """Do not count this step: an evaluation or a new epoch may come first."""
        self._waited_before = None

    def end(self, workers: int, add_up: Callable[[int], int]) -> None:
        """The batches of the step are loaded. Record the times, and update :attr:`delay`.

        ``add_up`` returns the sum of a number over all ``workers``.
        """
        if self._waited_before is not None:
            self._waits.append(_seconds_waited() - self._waited_before)
            self._batches.append(_last_batch[0])
        self._waited_before = None  # the next step counts only after begin()

        # Compare the time for making a batch with the mean of the other workers. add_up() takes whole numbers, so the
        # times are in microseconds. It is a collective, so each worker must call it, even if this step does not count.
        own = round(_MICROSECONDS_PER_SECOND * _mean(self._batches))
        sum_of_others = add_up(own) - own
        other_workers = workers - 1

        have_others_measured = sum_of_others > 0
        sum_if_all_were_as_slow = own * other_workers  # so two sums are compared, which needs no division
        is_slow = have_others_measured and sum_if_all_were_as_slow >= SLOW * sum_of_others
        self.delay = _mean(self._waits) if is_slow else 0.0


@cache  # once is enough
def time_loaders(data: Any) -> None:
    """Time the DataLoaders that start from now on. ``data`` is the module ``torch.utils.data``."""
    with suppress(AttributeError):  # another torch may lack these private classes
        iterator = data.dataloader._BaseDataLoaderIter
        fetchers = data._utils.fetch
        iterator.__next__ = _timing_wait(iterator.__next__)
        for fetcher in (fetchers._MapDatasetFetcher, fetchers._IterableDatasetFetcher):
            fetcher.fetch = _timing_batch(fetcher.fetch, data.get_worker_info)


def _timing_wait(get_batch: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(get_batch)
    def _timed(*args: Any, **kwargs: Any) -> Any:
        before = _seconds_waited()
        began = monotonic()
        batch = get_batch(*args, **kwargs)
        _waited.seconds = before + monotonic() - began  # a loader inside a loader counts once
        return batch

    return _timed


def _timing_batch(make_batch: Callable[..., Any], process_info: Callable[[], Any]) -> Callable[..., Any]:
    """Wrap a loader's function that makes a batch, so that it stores its time in shared memory.

    The time is divided by the number of the loader's processes, because they make their batches side by side.
    """

    @wraps(make_batch)
    def _timed(*args: Any, **kwargs: Any) -> Any:
        began = monotonic()
        batch = make_batch(*args, **kwargs)
        seconds = monotonic() - began
        processes = getattr(process_info(), "num_workers", 1)  # there is no info in a loader without processes
        _last_batch[0] = seconds / processes
        return batch

    return _timed


def _seconds_waited() -> float:
    return getattr(_waited, "seconds", 0.0)


def _mean(seconds: deque[float]) -> float:
    return sum(seconds) / max(1, len(seconds))
