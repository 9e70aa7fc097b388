"""Finds out from the steps of a node's workers whether they stall, and how fast they are. It reads no clock."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from statistics import median
from typing import Literal

from rdzv_core.dynamic.door import Stall
from rdzv_core.worker.board import Slot

AUTO_STEPS, AUTO_SHORTEST = 10, 30.0
"""``stall_timeout=auto`` is so many usual steps, but at least so many seconds, and twice the longest step so far."""

SAMPLES, FEWEST_SAMPLES = 50, 10
"""The usual time is the median of the last so many samples; a pace needs at least so many."""

LEAST_WORK = 0.1
"""Less work counts as this part of its step: it delays nobody, and its differences are noise."""

PACE_SECONDS, PACE_CHANGE = 60.0, 0.2
"""A pace costs a write to the store. So a new one is due only after this time, and if it differs by this part."""


class StepTimes:
    """The steps of one node's workers in one round, as a check sees them every ``check_interval`` seconds.

    ``first_steps_timeout`` is what the property of that name gave at the end of the last round.
    """

    def __init__(
        self,
        stall_timeout: float | Literal["auto"] | None,
        check_interval: float = 0.1,
        first_steps_timeout: float = 0.0,
    ) -> None:
        self._first_steps_timeout = first_steps_timeout
        self._check_interval = check_interval
        self._stall_timeout = stall_timeout
        self._slots: Mapping[int, Slot] = {}
        self._intervals: deque[float] = deque(maxlen=SAMPLES)
        self._longest = self._first = 0.0
        self._work: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=SAMPLES))
        self._pace, self._pace_due = 0.0, 0.0
        self._excused_at = 0.0
        self._says_work = False
        self._last_pause = 0.0

    @property
    def first_steps_timeout(self) -> float:
        """Seconds that are enough for each of the first steps of a round; 0 until a round has got beyond them."""
        if not self._intervals:
            return self._first_steps_timeout
        return max(self._first_steps_timeout, 2 * self._first, self._timeout() or 0.0)

    def see(self, slots: Mapping[int, Slot]) -> None:
        """Take in what the living workers have said last, by rank."""
        for rank, slot in slots.items():
            before = self._slots.get(rank, Slot())
            self._last_pause = slot.pause or self._last_pause
            is_timed = slot.at > before.at > self._excused_at and not before.pause
            if is_timed and before.calls == 1:
                self._first = max(self._first, slot.at - before.at)
            elif is_timed:  # no mean: short steps may have followed a long one since the last check
                self._longest = max(self._longest, slot.at - before.at)
            if is_timed and slot.calls > before.calls > 1:
                interval = (slot.at - before.at) / (slot.calls - before.calls)
                self._intervals.append(interval)
                if 0 < slot.work < math.inf:
                    if not self._says_work:
                        self._work.clear()
                    self._says_work = True
                    self._work[rank].append(max(slot.work, LEAST_WORK * interval))
                elif not self._says_work and (slot.step != before.step or slot.step < 0):  # else it may evaluate alone
                    self._work[rank].append(interval)
            elif slot.calls > 2 > before.calls:  # whole steps since the last check, which took at most so long
                self._intervals.append(self._check_interval / (slot.calls - 2))
        self._slots = slots

    def excuse(self, now: float) -> None:
        """Do not count the time until now against the workers."""
        self._excused_at = now

    def is_silent(self, seconds: float) -> bool:
        """Whether the time of no worker counts yet, although they have run for so many ``seconds``."""
        timeout = self._timeout()
        return seconds > (timeout or AUTO_SHORTEST) and not any(_counts(slot, timeout) for slot in self._limited())

    def stall(self, now: float, state_of: Callable[[int], str]) -> Stall | None:
        """If no worker progresses, describe one. ``state_of`` says what is odd about a rank."""
        timeout = self._timeout()
        slots, allowed = self._limited(), timeout or AUTO_SHORTEST
        if not any(_counts(slot, timeout) for slot in slots):
            return None
        if any(now - max(slot.at, self._excused_at) <= max(allowed, slot.pause) for slot in slots if slot.at):
            return None
        return self.hindmost(now, state_of)

    def hindmost(self, now: float, state_of: Callable[[int], str]) -> Stall:
        """Describe a worker in an odd state; else the one that has stopped first. There must be a worker."""
        slots = self._slots
        last = max(slot.at for slot in slots.values())
        stalls = [
            Stall(rank=rank, step=furthest_step([slot]) or 0, seconds=now - (slot.at or last or now), state=state)
            for rank, slot in slots.items()
            if (state := state_of(rank)) or slot.at or not last
        ]
        return min(stalls, key=lambda stall: (not stall.state, stall.step, -stall.seconds))

    def new_pace(self, now: float) -> float | None:
        """Return the usual seconds of work in a step of the slowest worker, if it is time to report them."""
        if now < self._pace_due:
            return None
        pace = max((median(work) for work in self._work.values() if len(work) >= FEWEST_SAMPLES), default=0.0)
        if abs(pace - self._pace) <= PACE_CHANGE * self._pace:
            return None
        self._pace, self._pace_due = pace, now + PACE_SECONDS
        return pace

    def _limited(self) -> list[Slot]:
        """The slots. A bad host may hang in the first steps of each round: a pause before them holds for them too."""
        timeout = self._timeout()
        pause = (
            max(self._last_pause, self._first_steps_timeout) if self._last_pause and self._first_steps_timeout else 0.0
        )
        return [
            slot._replace(pause=pause) if slot.at and not _counts(slot, timeout) else slot
            for slot in self._slots.values()
        ]

    def _timeout(self) -> float | None:
        if self._stall_timeout != "auto":
            return self._stall_timeout or math.inf
        if not self._intervals:
            return None
        first = self._first if len(self._intervals) < SAMPLES else 0.0  # it may have compiled the model
        return max(AUTO_SHORTEST, AUTO_STEPS * median(self._intervals), 2 * self._longest, 2 * first)


def _counts(slot: Slot, timeout: float | None) -> bool:
    """Whether a worker's time counts. Its first call may come before its first step, and ``auto`` must learn first."""
    return bool(slot.pause) or (slot.calls >= 2 and timeout is not None)


def furthest_step(slots: Iterable[Slot]) -> int | None:
    """Return the highest step that a worker has said; None if none has."""
    return max((int(slot.step) for slot in slots if 0 <= slot.step < math.inf), default=None)
