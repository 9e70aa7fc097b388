"""Remembers how far a job has got, and warns if a restart has damaged its training.

A worker's *stride* is the number of steps between two *calls* of ``progress()``.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import suppress
from logging import WARNING
from typing import Any, NamedTuple

from rdzv_core.events import StartedOver, TrainingChanged
from rdzv_engine.for_launcher import WorkersEnded
from rdzv_launcher.rules.signs import WorkerSigns, highest_last_step
from rdzv_launcher.watchers.interface import Action, Emit, NodeSnapshot, Round, Say, Watcher
from rdzv_launcher.watchers.steps import steps_advanced
from rdzv_launcher.worker.notes import ResumeWarning

FAR_STEP = 20
"""A job has got far from this step on. Before it, a start from the beginning loses little, and few jobs have saved."""

KEY = "rdzv/reached"
"""In the store of a round: the :class:`Furthest` of its members, as numbers with spaces between them."""


class Furthest(NamedTuple):
    """The furthest step of a job. Of two values, the greater one says more."""

    has_step_gone_down: int = 0
    """1 if its steps have gone down within a round, as in each epoch. Then they do not show how far it is."""
    step: int = 0
    round: int = 0
    stride: int = 1
    """Steps between two calls of ``progress()``."""


class Resumes(Watcher):
    """Have the workers gone on where the last ones had got to? Each round's members share what they know."""

    furthest = Furthest()
    _last_first_step: int | None = None
    _left_out_samples = 0
    """How many samples of its data the training has left out, according to the last round that has trained."""
    _run_id = ""

    def begin(self, this_round: Round, /) -> Iterable[Action]:
        self._run_id = this_round.run_id
        self._has_judged_start = False
        self._warning: ResumeWarning | None = None
        return ()

    def look(self, snapshot: NodeSnapshot, /) -> Iterator[Action]:
        """Warn if the workers have started over. Pass on a worker's warning that a resume has changed the training."""
        if not self._has_judged_start:
            yield from self._judge_start(snapshot)

        # RendezvousCallback warns if a resume repeats samples, leaves some out, or changes the global batch.
        warning = snapshot.resume_warning
        if warning is not None and warning != self._warning:
            self._warning = warning
            self._left_out_samples = warning.left_out
            facts = {"rank": snapshot.round.node_rank, "reason": warning.text, "left_out": warning.left_out}
            yield Emit(TrainingChanged, facts)

        # An earlier round has warned of samples that were left out, but this round trains without a warning. It may
        # have resumed correctly and trained on those samples, so forget them.
        has_only_old_warning = self._left_out_samples != 0 and self._warning is None
        if has_only_old_warning and any(signs.progress_count for signs in snapshot.signs_by_rank.values()):
            self._left_out_samples = 0

    def end(self, snapshot: NodeSnapshot, /) -> Iterator[Action]:
        """Note how far the job has got. Tell the leader the last step, and whether the job has advanced."""
        yield from self.look(snapshot)

        workers = snapshot.signs_by_rank.values()
        for signs in workers:
            self._update_furthest(signs, snapshot.round.number)

        # The leader compares the last steps of the rounds. But even without a higher step, the job has advanced if it
        # has begun a new epoch, or if this round has resumed from another checkpoint than the previous round.
        has_step_base_changed = any(signs.has_step_gone_down for signs in workers)
        first_steps = [signs.first_step for signs in workers if signs.first_step is not None]
        if first_steps:
            first_step = min(first_steps)
            has_other_checkpoint = self._last_first_step is not None and first_step != self._last_first_step
            if has_other_checkpoint:
                has_step_base_changed = True
            self._last_first_step = first_step

        resumed = any(self._has_counted_on_from_checkpoint(signs) for signs in workers)
        yield WorkersEnded(highest_last_step(workers), advanced=has_step_base_changed, resumed=resumed)

    def close(self) -> Iterator[Action]:
        samples = self._left_out_samples
        self._left_out_samples = 0
        if samples:  # the exit status does not show it, so the end of the log must
            text = f"The training of run '{self._run_id}' has skipped about {samples:,} samples after a restart."
            yield Say(WARNING, f"{text} See docs/trainers.md.")

    def offer(self, store: Any, /) -> None:
        """Write the furthest step that this node knows of to the round's store, unless that has a greater value.

        Other members do so at the same time, and the greatest value stays.
        """
        ours = " ".join(map(str, self.furthest))
        stored = ""
        while _parse_furthest(stored) < self.furthest:
            expected = stored
            stored = bytes(store.compare_set(KEY, expected, ours)).decode()  # returns what the store holds afterwards
            if stored == expected:
                return  # the store has neither taken our value nor shown a new one, so another attempt would not help

    def learn(self, store: Any, /) -> None:
        if store.check([KEY]):
            stored = bytes(store.get(KEY)).decode()
            self.furthest = max(self.furthest, _parse_furthest(stored))

    def _judge_start(self, snapshot: NodeSnapshot) -> Iterator[Action]:
        """Warn if the workers have begun at step 0 or 1 again, although an earlier round had reached ``FAR_STEP``."""
        # The second step decides: a program may report step 0 before it loads its checkpoint.
        past_first_step = [signs for signs in snapshot.signs_by_rank.values() if _has_second_step(signs)]
        if not past_first_step:
            return  # a later look will judge
        self._has_judged_start = True

        furthest = self.furthest
        if furthest.step < FAR_STEP:
            return
        if furthest.has_step_gone_down:
            return  # in a job that counts its steps anew in each epoch, a low step does not mean that it started over

        # If the step has grown by more than the calls explain, the worker has jumped to the step of a checkpoint.
        foremost = max(past_first_step, key=lambda signs: signs.step or 0)
        steps_explained_by_calls = furthest.stride * max(1, foremost.progress_count)
        has_loaded_checkpoint = steps_advanced(foremost) > steps_explained_by_calls
        began_at_start = foremost.first_step in (0, 1)  # programs count from either number
        if began_at_start and not has_loaded_checkpoint:
            facts = {"step": foremost.first_step, "last_round": furthest.round, "reached": furthest.step}
            yield Emit(StartedOver, {"rank": snapshot.round.node_rank, **facts})

    def _has_counted_on_from_checkpoint(self, signs: WorkerSigns) -> bool:
        """Whether the worker's steps surely show its position in the training.

        They do if they began beyond the start of the training, as after loading a checkpoint, and have kept rising.
        """
        stride = self.furthest.stride

        # A script that resumes may still count from the beginning in each process.
        began_at_checkpoint = (signs.first_step or 0) > stride

        # One stride is not enough: it may only be the move from the checkpoint's epoch to the next one.
        has_kept_rising = steps_advanced(signs) > stride
        return began_at_checkpoint and has_kept_rising

    def _update_furthest(self, signs: WorkerSigns, round_number: int) -> None:
        """Merge this worker's last step into :attr:`furthest`, with its round and an estimate of the stride."""
        if signs.step is None:
            return

        gaps_between_calls = max(1, signs.progress_count - 1)
        stride = math.ceil(steps_advanced(signs) / gaps_between_calls)
        if self.furthest.step:  # a resume jumps many steps at once, so keep the smaller stride
            stride = min(stride, self.furthest.stride)
        reached = Furthest(
            has_step_gone_down=int(signs.has_step_gone_down), step=signs.step, round=round_number, stride=max(1, stride)
        )
        self.furthest = max(self.furthest, reached)


def _has_second_step(signs: WorkerSigns) -> bool:
    """Whether the worker has reported a lower or a higher step than its first one."""
    return signs.has_step_gone_down or signs.step != signs.first_step


def _parse_furthest(text: str) -> Furthest:
    """Read the value of :data:`KEY`. Any other text counts as no progress."""
    known_numbers = text.split()[: len(Furthest._fields)]  # a later release may append more
    with suppress(ValueError):
        return Furthest(*map(int, known_numbers))
    return Furthest()
