"""Measures what a restart costs, on the clock of one node.

A *call* is one of ``progress()`` without a pause, and the *stride* is the number of steps from one call to the next.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from rdzv_core.events import Event, ProgressResumed, RankAssigned
from rdzv_engine.for_launcher import Restart
from rdzv_launcher.rules.signs import WorkerSigns, highest_last_step
from rdzv_launcher.watchers.interface import Action, Emit, NodeSnapshot, Round, Watcher
from rdzv_launcher.watchers.steps import steps_advanced


class _LastProgress(NamedTuple):
    """The last progress before a restart."""

    at: float
    round: int
    step: int | None
    at_loss: _LastProgress | None = None
    """Where the workers were when their round lost a node. Workers that need no peer may have gone on alone."""

    def last_useful(self, resumed_from: int) -> _LastProgress:
        """Return where the job has really stopped. Steps after a node loss count only if a checkpoint has kept some."""
        at_loss = self.at_loss
        if at_loss is None or at_loss.step is None or resumed_from > at_loss.step:
            return self
        return at_loss


class Downtime(Watcher):
    """How long was it from the last progress before a restart to the first after it? How many steps are done twice?"""

    _progress_before_restart: _LastProgress | None = None
    """None unless the cost of a restart is still to be reported."""
    _resumed_at: float | None = None
    """The first progress after that restart."""
    _round = 0
    _stride: int | None = None
    _has_step_gone_down = False
    """The steps have gone down within a round, as in each epoch. Then they do not show how many are repeated."""
    _signs_after_warm_up: WorkerSigns | None = None
    """The signs of the worker with most calls, soon after its first step of this round.

    The time between calls is measured from there, because the first step may include a warm-up.
    """
    _seconds_per_call = 0.0
    """The mean time between two calls."""

    def begin(self, _round: Round, /) -> Iterable[Action]:
        self._progress_at_loss: _LastProgress | None = None
        return ()

    def hear(self, event: Event, /) -> None:
        if isinstance(event, RankAssigned):
            if event.round > self._round + 1:  # the job may have progressed without this node
                self._progress_before_restart = None
            self._round = event.round

    def look(self, snapshot: NodeSnapshot, /) -> Iterable[Action]:
        if self._signs_after_warm_up is None and (progressing := _progressing(snapshot)):
            busiest = _with_most_calls(progressing)
            is_past_first_step = busiest.progress_count > 1
            if is_past_first_step:
                self._signs_after_warm_up = busiest

        if snapshot.restart is None:  # a restart is called off if a silent member comes back
            self._progress_at_loss = None
        elif snapshot.restart is Restart.LOSS and self._progress_at_loss is None:
            self._progress_at_loss = _find_last_progress(snapshot)
        return self._report_cost(snapshot, can_wait=True)

    def end(self, snapshot: NodeSnapshot, /) -> Iterator[Action]:
        """Report the cost of the previous restart if that is still open, and note where this round has stopped.

        Also measure the seconds and the steps between two calls, to estimate the time of the steps that are repeated.
        """
        yield from self._report_cost(snapshot, can_wait=False)

        last_progress = _find_last_progress(snapshot)
        if last_progress is None:
            return  # this round has made no progress, so the outage still counts from the stop of an earlier round
        self._progress_before_restart = last_progress._replace(at_loss=self._progress_at_loss)

        progressing = _progressing(snapshot)
        self._measure_call_seconds(_with_most_calls(progressing))
        self._has_step_gone_down |= any(signs.has_step_gone_down for signs in progressing)
        for signs in progressing:
            self._measure_stride(signs)

    def _measure_call_seconds(self, last: WorkerSigns) -> None:
        early = self._signs_after_warm_up
        self._signs_after_warm_up = None
        if early is not None and last.progress_count > early.progress_count:
            self._seconds_per_call = (last.progress_called_at - early.progress_called_at) / (
                last.progress_count - early.progress_count
            )

    def _measure_stride(self, signs: WorkerSigns) -> None:
        if signs.progress_count <= 1:
            return  # a stride needs two calls
        stride = steps_advanced(signs) // (signs.progress_count - 1)
        if stride > 0:
            # A resume jumps many steps at once, so keep the smallest stride.
            self._stride = min(stride, self._stride or stride)

    def _report_cost(self, snapshot: NodeSnapshot, *, can_wait: bool) -> Iterator[Action]:
        """Emit the cost of the last restart, once the workers progress again.

        With ``can_wait``, leave that to a later look if the first step of this round is not known yet.
        """
        last_progress = self._progress_before_restart  # read once: hear() runs in another thread
        if last_progress is None:
            return  # there was no restart, or its cost is already reported
        progressing = _progressing(snapshot)
        if not progressing:
            return  # the outage goes on
        if self._resumed_at is None:
            self._resumed_at = min(signs.progress_called_at for signs in progressing)

        signs = _with_most_calls(progressing)
        stride = self._stride or 1
        repeated = None  # unknown
        # The repeated steps can be counted only if both rounds have reported steps, and these never start anew.
        if last_progress.step is not None and signs.first_step is not None and not self._has_step_gone_down:
            # If the workers seem to have gone back, their first call may have come before they loaded a checkpoint.
            seems_to_repeat = signs.first_step < last_progress.step
            first_step = self._find_first_step(signs) if seems_to_repeat else signs.first_step
            if first_step is not None:
                resumed_from = first_step - stride  # the first call comes one stride after the checkpoint
                last_progress = last_progress.last_useful(resumed_from)
                repeated = max(0, (last_progress.step or 0) - resumed_from)
            elif can_wait:
                return

        facts = {"outage": self._resumed_at - last_progress.at, "last_round": last_progress.round, "repeated": repeated}
        self._progress_before_restart = None
        self._resumed_at = None
        if repeated:
            repeated_calls = repeated / stride
            facts["repeated_seconds"] = round(repeated_calls * self._seconds_per_call, ndigits=3)
        yield Emit(ProgressResumed, {"rank": snapshot.round.node_rank, **facts})

    def _find_first_step(self, signs: WorkerSigns) -> int | None:
        """Return the first step that the worker has really trained; None until a second step shows it.

        A program may report step 0 or 1 before it loads its checkpoint. Its step then rises by more than its calls
        explain.
        """
        if signs.first_step not in (0, 1):
            return signs.first_step
        if not steps_advanced(signs):
            return None

        stride = self._stride or 1
        steps_explained_by_calls = stride * signs.progress_count
        has_loaded_checkpoint = steps_advanced(signs) > steps_explained_by_calls
        if not has_loaded_checkpoint:
            return signs.first_step

        # The second call was the first one after the checkpoint was loaded. Count back to its step.
        calls_after_second = signs.progress_count - 2
        return (signs.step or 0) - stride * calls_after_second


def _progressing(snapshot: NodeSnapshot) -> list[WorkerSigns]:
    return [signs for signs in snapshot.signs_by_rank.values() if signs.progress_count]


def _find_last_progress(snapshot: NodeSnapshot) -> _LastProgress | None:
    progressing = _progressing(snapshot)
    if not progressing:
        return None
    called_at = max(signs.progress_called_at for signs in progressing)
    return _LastProgress(at=called_at, round=snapshot.round.number, step=highest_last_step(progressing))


def _with_most_calls(workers: list[WorkerSigns]) -> WorkerSigns:
    return max(workers, key=lambda signs: signs.progress_count)
