"""Measures what a restart costs, on the clock of one node.

A *call* is one of ``progress()`` without a pause, and the *stride* is the number of steps from one call to the next.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from rdzv_core.events import Event, ProgressResumed, RankAssigned
from rdzv_launcher.rules.signs import Signs, furthest_step
from rdzv_launcher.watchers.interface import Action, Emit, Scene, Watcher
from rdzv_launcher.watchers.steps import steps_advanced


class _Stop(NamedTuple):
    """The last progress before a restart."""

    at: float
    round: int
    step: int | None


class Downtime(Watcher):
    """How long was it from the last progress before a restart to the first after it? How many steps are done twice?"""

    _stop: _Stop | None = None
    """None unless the cost of a restart is still to be reported."""
    _resumed_at: float | None = None
    """The first progress after that restart."""
    _round = 0
    _stride: int | None = None
    _recounts = False
    """The steps have gone down within a round, as in each epoch. Then they do not show how many are repeated."""
    _after_warm_up: Signs | None = None
    """The signs of the worker with most calls, soon after its first step of this round.

    The time between calls is measured from there, because the first step may include a warm-up.
    """
    _call_seconds = 0.0
    """The mean time between two calls."""

    def hear(self, event: Event, /) -> None:
        if isinstance(event, RankAssigned):
            if event.round > self._round + 1:  # the job may have progressed without this node
                self._stop = None
            self._round = event.round

    def look(self, scene: Scene, /) -> Iterable[Action]:
        if self._after_warm_up is None and (progressing := _progressing(scene)):
            busiest = _busiest(progressing)
            is_past_first_step = busiest.calls > 1
            if is_past_first_step:
                self._after_warm_up = busiest
        return self._report_cost(scene, can_wait=True)

    def end(self, scene: Scene, /) -> Iterator[Action]:
        """Report the cost of the previous restart if that is still open, and note where this round has stopped.

        Also measure the seconds and the steps between two calls, to estimate the time of the steps that are repeated.
        """
        yield from self._report_cost(scene, can_wait=False)

        progressing = _progressing(scene)
        if not progressing:
            return  # this round has made no progress, so the outage still counts from the stop of an earlier round

        self._measure_call_seconds(_busiest(progressing))
        last_progress = max(signs.stepped for signs in progressing)
        self._stop = _Stop(at=last_progress, round=scene.round.number, step=furthest_step(progressing))
        self._recounts |= any(signs.recounts for signs in progressing)
        for signs in progressing:
            self._measure_stride(signs)

    def _measure_call_seconds(self, last: Signs) -> None:
        early = self._after_warm_up
        self._after_warm_up = None
        if early is not None and last.calls > early.calls:
            self._call_seconds = (last.stepped - early.stepped) / (last.calls - early.calls)

    def _measure_stride(self, signs: Signs) -> None:
        if signs.calls <= 1:
            return  # a stride needs two calls
        stride = steps_advanced(signs) // (signs.calls - 1)
        if stride > 0:
            # A resume jumps many steps at once, so keep the smallest stride.
            self._stride = min(stride, self._stride or stride)

    def _report_cost(self, scene: Scene, *, can_wait: bool) -> Iterator[Action]:
        """Emit the cost of the last restart, once the workers progress again.

        With ``can_wait``, leave that to a later look if the first step of this round is not known yet.
        """
        stop = self._stop  # read once: hear() runs in another thread
        if stop is None:
            return  # there was no restart, or its cost is already reported
        progressing = _progressing(scene)
        if not progressing:
            return  # the outage goes on
        if self._resumed_at is None:
            self._resumed_at = min(signs.stepped for signs in progressing)

        signs = _busiest(progressing)
        stride = self._stride or 1
        repeated = None  # unknown
        # The repeated steps can be counted only if both rounds have reported steps, and these never start anew.
        if stop.step is not None and signs.first_step is not None and not self._recounts:
            # If the workers seem to have gone back, their first call may have come before they loaded a checkpoint.
            seems_to_repeat = signs.first_step < stop.step
            first_step = self._find_first_step(signs) if seems_to_repeat else signs.first_step
            if first_step is not None:
                resumed_from = first_step - stride  # the first call comes one stride after the checkpoint
                repeated = max(0, stop.step - resumed_from)
            elif can_wait:
                return

        facts = {"outage": self._resumed_at - stop.at, "last_round": stop.round, "repeated": repeated}
        self._stop = None
        self._resumed_at = None
        if repeated:
            repeated_calls = repeated / stride
            facts["repeated_seconds"] = round(repeated_calls * self._call_seconds, ndigits=3)
        yield Emit(ProgressResumed, {"rank": scene.round.node_rank, **facts})

    def _find_first_step(self, signs: Signs) -> int | None:
        """Return the first step that the worker has really trained; None until a second step shows it.

        A program may report step 0 or 1 before it loads its checkpoint. Its step then rises by more than its calls
        explain.
        """
        if signs.first_step not in (0, 1):
            return signs.first_step
        if not steps_advanced(signs):
            return None

        stride = self._stride or 1
        steps_explained_by_calls = stride * signs.calls
        has_loaded_checkpoint = steps_advanced(signs) > steps_explained_by_calls
        if not has_loaded_checkpoint:
            return signs.first_step

        # The second call was the first one after the checkpoint was loaded. Count back to its step.
        calls_after_second = signs.calls - 2
        return (signs.step or 0) - stride * calls_after_second


def _progressing(scene: Scene) -> list[Signs]:
    return [signs for signs in scene.workers.values() if signs.calls]


def _busiest(workers: list[Signs]) -> Signs:
    return max(workers, key=lambda signs: signs.calls)
