"""Measures what a restart costs, on the clock of one node."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from rdzv_core.events import Event, ProgressResumed, RankAssigned
from rdzv_launcher.rules.signs import Signs, furthest_step
from rdzv_launcher.watchers.interface import Action, Emit, Scene, Watcher


class _Stop(NamedTuple):
    """The last progress before a restart."""

    at: float
    round: int
    step: int | None


class Downtime(Watcher):
    """How long was it from the last progress before a restart to the first after it? How many steps are done twice?"""

    _stop: _Stop | None = None
    _resumed_at: float | None = None
    _round = 0
    _stride: int | None = None
    """Steps between two calls of ``progress()``."""
    _recounts = False
    _early: Signs | None = None
    """An early look at this round's workers, after their first step: that one may include the warm-up."""
    _call_seconds = 0.0
    """The mean time between two calls of ``progress()``."""

    def hear(self, event: Event, /) -> None:
        if isinstance(event, RankAssigned):
            if event.round > self._round + 1:  # the job may have progressed without this node
                self._stop = None
            self._round = event.round

    def look(self, scene: Scene, /) -> Iterable[Action]:
        if self._early is None and (working := _progressing(scene)) and _busiest(working).calls > 1:
            self._early = _busiest(working)
        return self._tell(scene, can_wait=True)

    def end(self, scene: Scene, /) -> Iterator[Action]:
        yield from self._tell(scene, can_wait=False)
        if not (working := _progressing(scene)):
            return
        early, last, self._early = self._early, _busiest(working), None
        if early is not None and last.calls > early.calls:
            self._call_seconds = (last.stepped - early.stepped) / (last.calls - early.calls)
        self._stop = _Stop(max(signs.stepped for signs in working), scene.round.number, furthest_step(working))
        self._recounts |= any(signs.recounts for signs in working)
        for signs in working:
            if signs.calls > 1 and (stride := _distance(signs) // (signs.calls - 1)) > 0:
                self._stride = min(stride, self._stride or stride)  # a resume jumps many steps at once

    def _tell(self, scene: Scene, *, can_wait: bool) -> Iterator[Action]:
        if (stop := self._stop) is None or not (working := _progressing(scene)):
            return
        if self._resumed_at is None:
            self._resumed_at = min(signs.stepped for signs in working)
        signs, repeated = _busiest(working), None
        if stop.step is not None and signs.first_step is not None and not self._recounts:
            first = self._first_step(signs) if signs.first_step < stop.step else signs.first_step
            if first is None and can_wait:
                return
            repeated = None if first is None else max(0, stop.step - first + (self._stride or 1))
        outage, self._stop, self._resumed_at = self._resumed_at - stop.at, None, None
        facts = {"outage": outage, "last_round": stop.round, "repeated": repeated}
        if repeated:
            facts["repeated_seconds"] = round(repeated / (self._stride or 1) * self._call_seconds, 3)
        yield Emit(ProgressResumed, {"rank": scene.round.node_rank, **facts})

    def _first_step(self, signs: Signs) -> int | None:
        """None until a second step shows it: a program may say step 0 or 1 before it loads its checkpoint."""
        stride = self._stride or 1
        if signs.first_step not in (0, 1):
            return signs.first_step
        if not _distance(signs):
            return None
        has_jumped = _distance(signs) > stride * signs.calls
        return (signs.step or 0) - stride * (signs.calls - 2) if has_jumped else signs.first_step


def _progressing(scene: Scene) -> list[Signs]:
    return [signs for signs in scene.workers.values() if signs.calls]


def _busiest(working: list[Signs]) -> Signs:
    return max(working, key=lambda signs: signs.calls)


def _distance(signs: Signs) -> int:
    return (signs.step or 0) - (signs.first_step or 0)
