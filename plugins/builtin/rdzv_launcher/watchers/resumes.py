"""Remembers how far a job has got, and says if a restart has spoilt its training."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import suppress
from logging import WARNING
from typing import Any, NamedTuple

from rdzv_core.events import StartedOver, TrainingChanged
from rdzv_engine.for_launcher import WorkersEnded
from rdzv_launcher.rules.signs import Signs, furthest_step
from rdzv_launcher.watchers.interface import Action, Emit, Round, Say, Scene, Watcher
from rdzv_launcher.worker.notes import ResumeWarning

FAR = 20
"""A job has got far from this step on. Before it, a start from the beginning loses little, and few jobs have saved."""

KEY = "rdzv/reached"
"""In the store of a round: the :class:`Furthest` of its members, as numbers with spaces between them."""


class Furthest(NamedTuple):
    """The furthest step of a job. Of two values, the greater one says more."""

    recounts: int = 0
    """1 if its steps have gone down within a round, as in each epoch. Then they do not show how far it is."""
    step: int = 0
    round: int = 0
    stride: int = 1
    """Steps between two calls of ``progress()``."""


class Resumes(Watcher):
    """Have the workers gone on where the last ones had got to? Each round's members share what they know."""

    furthest = Furthest()
    _last_first_step: int | None = None
    _left_out = 0
    """Samples that the training has left out, as the last workers that trained have said."""
    _run_id = ""

    def begin(self, this: Round, /) -> Iterable[Action]:
        self._run_id, self._has_judged_start = this.run_id, False
        self._warning: ResumeWarning | None = None
        return ()

    def look(self, scene: Scene, /) -> Iterator[Action]:
        if not self._has_judged_start:
            yield from self._judge_start(scene)
        if (warning := scene.resume_warning) is not None and warning != self._warning:
            self._warning, self._left_out = warning, warning.left_out
            facts = {"rank": scene.round.node_rank, "reason": warning.text, "left_out": warning.left_out}
            yield Emit(TrainingChanged, facts)
        elif self._left_out and self._warning is None and any(signs.calls for signs in scene.workers.values()):
            self._left_out = 0  # this resume may be the right one

    def end(self, scene: Scene, /) -> Iterator[Action]:
        yield from self.look(scene)
        workers = scene.workers.values()
        for signs in workers:
            self._note_furthest(signs, scene.round.number)
        first = min((signs.first_step for signs in workers if signs.first_step is not None), default=None)
        has_moved_on = None not in (first, self._last_first_step) and first != self._last_first_step
        self._last_first_step = self._last_first_step if first is None else first
        yield WorkersEnded(furthest_step(workers), advanced=has_moved_on or any(signs.recounts for signs in workers))

    def close(self) -> Iterator[Action]:
        samples, self._left_out = self._left_out, 0
        if samples:  # the status does not show it, so the end of the log must
            text = f"The training of run '{self._run_id}' has skipped about {samples:,} samples after a restart."
            yield Say(WARNING, f"{text} See docs/resumable.md.")

    def offer(self, store: Any, /) -> None:
        held, mine = "", " ".join(map(str, self.furthest))
        while _read(held) < self.furthest:
            before, held = held, bytes(store.compare_set(KEY, held, mine)).decode()
            if held == before:
                return

    def learn(self, store: Any, /) -> None:
        if store.check([KEY]):
            self.furthest = max(self.furthest, _read(bytes(store.get(KEY)).decode()))

    def _judge_start(self, scene: Scene) -> Iterator[Action]:
        """The second step decides: a program may say step 0 before it loads its checkpoint."""
        stepping = [signs for signs in scene.workers.values() if signs.recounts or signs.step != signs.first_step]
        if not stepping:
            return
        signs, far = max(stepping, key=lambda signs: signs.step or 0), self.furthest
        self._has_judged_start = True
        has_jumped = _distance(signs) > far.stride * max(1, signs.calls)
        if far.step >= FAR and not far.recounts and signs.first_step in (0, 1) and not has_jumped:
            facts = {"step": signs.first_step, "last_round": far.round, "reached": far.step}
            yield Emit(StartedOver, {"rank": scene.round.node_rank, **facts})

    def _note_furthest(self, signs: Signs, number: int) -> None:
        if signs.step is None:
            return
        stride = math.ceil(_distance(signs) / max(1, signs.calls - 1))
        if self.furthest.step:  # a resume jumps many steps at once, so keep the smaller distance
            stride = min(stride, self.furthest.stride)
        self.furthest = max(self.furthest, Furthest(int(signs.recounts), signs.step, number, max(1, stride)))


def _distance(signs: Signs) -> int:
    return (signs.step or 0) - (signs.first_step or 0)


def _read(text: str) -> Furthest:
    """A later release may append numbers."""
    with suppress(ValueError):
        return Furthest(*map(int, text.split()[: len(Furthest._fields)]))
    return Furthest()
