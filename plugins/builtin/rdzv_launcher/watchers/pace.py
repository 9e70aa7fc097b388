"""Tells the leader how long this node's own work in a step takes, so that it can find a slow host."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from statistics import median

from rdzv_engine.for_launcher import WorkersPaced
from rdzv_launcher.rules.signs import Signs
from rdzv_launcher.watchers.interface import Action, Round, Scene, Watcher
from rdzv_launcher.watchers.steps import NOT_STARTED, SAMPLES, time_between

FEWEST_SAMPLES = 10

LEAST_WORK = 0.1
"""Less work counts as this part of its step: it delays nobody, and its differences are noise."""

PACE_SECONDS, PACE_CHANGE = 60.0, 0.2
"""A pace costs a write to the store. So a new one is due only after this time, and if it differs by this part."""


class Pace(Watcher):
    """How fast is the slowest worker?"""

    def begin(self, _round: Round, /) -> Iterable[Action]:
        self._before: Mapping[int, Signs] = {}
        self._work: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=SAMPLES))
        self._says_work = False
        self._pace, self._due = 0.0, 0.0
        return ()

    def look(self, scene: Scene, /) -> Iterator[Action]:
        for rank, signs in scene.workers.items():
            self._sample(rank, self._before.get(rank, NOT_STARTED), signs, scene.timers_reset)
        self._before = scene.workers
        if scene.now < self._due or not self._work:
            return
        pace = max((median(work) for work in self._work.values() if len(work) >= FEWEST_SAMPLES), default=0.0)
        if abs(pace - self._pace) > PACE_CHANGE * self._pace:
            self._pace, self._due = pace, scene.now + PACE_SECONDS
            yield WorkersPaced(pace)

    def _sample(self, rank: int, before: Signs, signs: Signs, timers_reset: float) -> None:
        if not signs.calls > before.calls > 1 or (seconds := time_between(before, signs, timers_reset)) is None:
            return
        interval = seconds / (signs.calls - before.calls)
        if 0 < signs.work < math.inf:
            if not self._says_work:
                self._work.clear()
            self._says_work = True
            self._work[rank].append(max(signs.work, LEAST_WORK * interval))
        elif not self._says_work and (signs.step is None or signs.step != before.step):  # else it may evaluate alone
            self._work[rank].append(interval)
