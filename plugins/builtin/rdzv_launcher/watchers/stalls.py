"""Follows ``stall_timeout`` for workers that report their steps. ``hangs`` does so for those that report none."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from logging import INFO, WARNING
from statistics import median
from typing import Literal

from rdzv_engine.for_launcher import Place, Restart, Stall, WorkersStalled
from rdzv_launcher.rules.signs import AGAINST_STALL, NEVER, Signs
from rdzv_launcher.watchers.hangs import START_SECONDS, limit_without_steps
from rdzv_launcher.watchers.interface import Action, Round, Say, Scene, Watcher
from rdzv_launcher.watchers.steps import NOT_STARTED, SAMPLES, announced_pause, time_between

AUTO_STEPS, AUTO_SHORTEST = 10, 30.0
"""``stall_timeout=auto`` is so many usual steps, but at least so many seconds, and twice the longest step so far."""

_HEALTHY = WorkersStalled(None)


class Stalls(Watcher):
    """Has any worker made a step within ``stall_timeout``?"""

    _first_steps_timeout = 0.0
    """Seconds that are enough for each of the first steps of a round; 0 until a round has got beyond them."""
    _has_checked_use = _has_had_steps = False

    def begin(self, this: Round, /) -> Iterable[Action]:
        self._times = StepTimes(self.options["stall_timeout"], this.check_interval)
        self._last_pause = 0.0
        self._reported = _HEALTHY
        return ()

    def look(self, scene: Scene, /) -> Iterator[Action]:
        if not self.options["stall_timeout"]:
            return
        self._times.see(scene)
        for signs in scene.workers.values():
            self._last_pause = announced_pause(signs) or self._last_pause
            self._has_had_steps |= signs.reports_steps
        news, before = self._judge(scene), self._reported
        if _essence(news) != _essence(before):
            self._reported = news
            yield news
        if news.stall and not before.stall:
            yield Say(WARNING, _describe(news.stall))
        elif before.stall and not news.stall:
            yield Say(INFO, "The workers of this node no longer count as stalled.")
        if news.silent and scene.now - scene.round.began > START_SECONDS:
            yield from self._check_use(scene)

    def needs_stacks(self, scene: Scene, /) -> bool:
        return self._reported.stall is not None or (self._reported.silent and scene.restart is Restart.STALL)

    def explain(self, scene: Scene, places: Mapping[int, Place], /) -> Iterator[Action]:
        stall = replace(_hindmost(scene), places=tuple(places.values()))
        if self._reported.stall is None and not any(signs.reports_steps for signs in scene.workers.values()):
            stall = replace(stall, seconds=0.0)  # it may have trained for days since it announced a pause
        yield WorkersStalled(stall)

    def end(self, scene: Scene, /) -> Iterator[Action]:
        self._first_steps_timeout = max(self._first_steps_timeout, self._times.first_steps_timeout)
        # Workers that were stopped may not have got to their first call.
        if _has_calls(scene) or (scene.workers and not scene.at_work and scene.restart is None):
            yield from self._check_use(scene)

    def _judge(self, scene: Scene) -> WorkersStalled:
        timeout, at_work = self._times.timeout, scene.at_work.values()
        allowed = timeout or AUTO_SHORTEST
        if any(scene.now <= signs.ended + allowed for signs in scene.workers.values()):
            return WorkersStalled(None, just_ended=True)  # the others may have waited for this worker until now
        if any(scene.now <= signs.debugged + allowed for signs in at_work):
            return _HEALTHY
        pauses = [self._pause(signs, timeout) for signs in at_work]
        if not any(pauses) and not any(_counts(signs, timeout) for signs in at_work):
            return WorkersStalled(None, silent=scene.now - scene.round.began > allowed)
        for signs, pause in zip(at_work, pauses, strict=True):
            seconds = scene.now - max(signs.last(AGAINST_STALL), scene.timers_reset)
            if signs.stepped > NEVER and seconds <= max(allowed, pause):
                return _HEALTHY
        if not self._has_had_steps and limit_without_steps(self.options, scene) < math.inf:
            return WorkersStalled(None, silent=True)  # it has only announced pauses, so its collectives decide
        return WorkersStalled(_hindmost(scene))

    def _pause(self, signs: Signs, timeout: float | None) -> float:
        """After a restart, limit the first steps by the pause announced at the start: a bad host may hang in them."""
        if (pause := announced_pause(signs)) or signs.stepped == NEVER or _counts(signs, timeout):
            return pause
        return max(self._last_pause, self._first_steps_timeout) if self._last_pause and self._first_steps_timeout else 0

    def _check_use(self, scene: Scene) -> Iterator[Action]:
        """Say once if the option has no effect."""
        is_due, self._has_checked_use = self.options["stall_timeout"] and not self._has_checked_use, True
        if not is_due or _has_calls(scene) or limit_without_steps(self.options, scene) < math.inf:
            return
        if scene.round.world == 1:
            remedy = "A job of one worker needs such calls."
        elif self.options["stall_timeout"] == "auto":
            remedy = "For a program without such calls, give it a time such as 1h, and set hang_timeout too."
        else:
            remedy = "For a program without such calls, set hang_timeout too."
        text = "no worker of this node has called rdzv_core.worker.progress()"
        yield Say(WARNING, f"Option 'stall_timeout' has no effect so far: {text}. {remedy}")


class StepTimes:
    """Learns the timeout from the steps of one round, which a look sees every ``check_interval`` seconds."""

    def __init__(self, option: float | Literal["auto"] | None, check_interval: float) -> None:
        self._option, self._check_interval = option, check_interval
        self._before: Mapping[int, Signs] = {}
        self._intervals: deque[float] = deque(maxlen=SAMPLES)
        self._longest = self._first = 0.0

    @property
    def timeout(self) -> float | None:
        """None while ``auto`` has seen no whole step."""
        if self._option != "auto":
            return self._option or math.inf
        if not self._intervals:
            return None
        first = self._first if len(self._intervals) < SAMPLES else 0.0  # it may have compiled the model
        return max(AUTO_SHORTEST, AUTO_STEPS * median(self._intervals), 2 * self._longest, 2 * first)

    @property
    def first_steps_timeout(self) -> float:
        """Seconds that would have been enough for each of the first steps; 0 until the round has got beyond them."""
        return max(2 * self._first, self.timeout or 0.0) if self._intervals else 0.0

    def see(self, scene: Scene) -> None:
        """Take in the steps since the last look."""
        for rank, signs in scene.workers.items():
            before = self._before.get(rank, NOT_STARTED)
            seconds = time_between(before, signs, scene.timers_reset)
            if seconds is not None and before.calls == 1:
                self._first = max(self._first, seconds)
            elif seconds is not None:  # no mean: short steps may have followed a long one since the last look
                self._longest = max(self._longest, seconds)
            if seconds is not None and signs.calls > before.calls > 1:
                self._intervals.append(seconds / (signs.calls - before.calls))
            elif signs.calls > 2 > before.calls:  # whole steps since the last look, which took at most so long
                self._intervals.append(self._check_interval / (signs.calls - 2))
        self._before = scene.workers


def _counts(signs: Signs, timeout: float | None) -> bool:
    """Whether a worker's time counts. Its first call may come before its first step, and ``auto`` must learn first."""
    return signs.calls >= 2 and timeout is not None


def _has_calls(scene: Scene) -> bool:
    return any(signs.stepped > NEVER for signs in scene.workers.values())


def _hindmost(scene: Scene) -> Stall:
    """Describe a worker in an odd state; else the one that has stopped first. One must be at work."""
    last = max(signs.stepped for signs in scene.at_work.values())
    stalls = []
    for rank, signs in scene.at_work.items():
        if signs.state or signs.stepped > NEVER or last == NEVER:
            since = next((at for at in (signs.stepped, last) if at > NEVER), scene.now)
            stalls.append(Stall(rank=rank, step=signs.step or 0, seconds=scene.now - since, state=signs.state))
    return min(stalls, key=lambda stall: (not stall.state, stall.step, -stall.seconds))


def _essence(news: WorkersStalled) -> object:
    return news.stall is not None, news.silent, news.just_ended


def _describe(stall: Stall) -> str:
    return (
        f"No worker of this node progresses: rank {stall.rank} has been at step {stall.step:,} for "
        f"{stall.seconds:.0f} s{stall.state and f' ({stall.state})'}. The job restarts if no node progresses. If this "
        "pause is expected, raise stall_timeout, or call worker.progress(pause=SECONDS) before it."
    )
