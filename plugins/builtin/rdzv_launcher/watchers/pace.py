"""Tells the leader how long this node's own work in a step takes, so that it can find a slow host.

That time is the node's *pace*.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from statistics import median

from rdzv_engine.for_launcher import WorkersPaced
from rdzv_launcher.rules.signs import WorkerSigns
from rdzv_launcher.watchers.interface import Action, NodeSnapshot, Round, Watcher
from rdzv_launcher.watchers.steps import NOT_STARTED, SAMPLES, seconds_of_new_calls

FEWEST_SAMPLES = 10
"""A worker with fewer samples has no pace yet."""

NO_PACE = 0.0
"""The pace of a node whose workers all have too few samples. The leader leaves such a node out of its comparison."""

LEAST_WORK_SHARE = 0.1
"""Less work counts as this part of its step: it delays nobody, and its differences are noise."""

PACE_SECONDS = 60.0
"""A pace costs a write to the store. So a new one is due only after this time."""

PACE_CHANGE = 0.2
"""A new pace must also differ from the last one by this part."""


class Pace(Watcher):
    """How fast is the slowest worker?"""

    def begin(self, _round: Round, /) -> Iterable[Action]:
        self._last_signs_by_rank: Mapping[int, WorkerSigns] = {}
        self._samples: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=SAMPLES))
        """By rank: the seconds of its last steps."""
        self._has_work_times = False
        """A worker has called ``progress(work=...)``. Until then, the samples are the times of whole steps."""
        self._reported_pace = NO_PACE
        self._next_report_at = 0.0
        return ()

    def look(self, snapshot: NodeSnapshot, /) -> Iterator[Action]:
        for rank, signs in snapshot.signs_by_rank.items():
            signs_at_last_look = self._last_signs_by_rank.get(rank, NOT_STARTED)
            self._sample(rank, signs_at_last_look, signs, snapshot.timers_reset_at)
        self._last_signs_by_rank = snapshot.signs_by_rank

        if snapshot.now < self._next_report_at or not self._samples:
            return

        # The node is as slow as its slowest worker.
        usable_samples = [samples for samples in self._samples.values() if len(samples) >= FEWEST_SAMPLES]
        paces = [median(samples) for samples in usable_samples]
        pace = max(paces, default=NO_PACE)

        # NO_PACE is reported too if it follows a real pace, and so takes that back. This can happen when a worker first
        # gives the time of its own work, because all samples of whole steps are then dropped.
        change = abs(pace - self._reported_pace)
        tolerated_change = PACE_CHANGE * self._reported_pace
        has_changed_much = change > tolerated_change
        if has_changed_much:
            self._reported_pace = pace
            self._next_report_at = snapshot.now + PACE_SECONDS
            yield WorkersPaced(pace)

    def _sample(self, rank: int, before: WorkerSigns, signs: WorkerSigns, timers_reset_at: float) -> None:
        """Record how long a worker's steps, or its own work in them, have taken since the previous check.

        ``before`` and ``signs`` are its state then and now. ``progress_count`` counts ``progress()`` without a pause.
        """
        new_calls = signs.progress_count - before.progress_count
        if new_calls <= 0:
            return
        if before.progress_count <= 1:
            return  # the time up to the second call is that of the first step, which may include a warm-up
        seconds = seconds_of_new_calls(before, signs, timers_reset_at)
        if seconds is None:
            return  # the time includes an announced pause, a notice, or a suspension of the job
        interval = seconds / new_calls

        # Prefer the time of its own work, which the worker may give with progress(work=...).
        has_work_time = 0 < signs.work_seconds < math.inf
        if has_work_time:
            if not self._has_work_times:
                self._samples.clear()  # whole steps include the wait for other workers, so the two kinds must not mix
            self._has_work_times = True
            self._samples[rank].append(max(signs.work_seconds, LEAST_WORK_SHARE * interval))
            return

        # Otherwise take the time of a whole step. Skip a call that repeats its step: the worker may be evaluating
        # alone, and must not seem slow.
        repeats_step = signs.step is not None and signs.step == before.step
        if not self._has_work_times and not repeats_step:
            self._samples[rank].append(interval)
