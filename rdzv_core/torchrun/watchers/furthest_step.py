"""Remembers how far a job has got, to notice a round that begins at step 0 again."""

from __future__ import annotations

import math
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from rdzv_core.worker.board import RECOUNTED, Slot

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


class Reached:
    """What one launcher knows. It tells the other members of each round, so a new node knows it too."""

    def __init__(self) -> None:
        self.furthest = Furthest()
        self._judged = 0
        """The last round whose first steps were seen."""

    def end(self, number: int, slots: Iterable[Slot]) -> None:
        """The workers of this round have ended, and have left these slots."""
        for slot in filter(_has_step, slots):
            stride = math.ceil((slot.step - slot.first) / max(1, slot.calls - 1))
            stride = min(stride, self.furthest.stride) if self.furthest.step else stride  # a resume is no stride
            seen = Furthest(int(slot.first == RECOUNTED), int(slot.step), number, max(1, stride))
            self.furthest = max(self.furthest, seen)

    def first_step_again(self, number: int, slots: Iterable[Slot]) -> int | None:
        """Return the first step of this round, once, if it is 0 or 1 although the job has got far.

        The second step decides: a program may say step 0 before it loads its checkpoint.
        """
        stepping = [slot for slot in slots if _has_step(slot) and slot.step > slot.first]
        if number == self._judged or not stepping:
            return None
        self._judged, slot = number, max(stepping, key=lambda slot: slot.step)
        has_got_far = self.furthest.step >= FAR and not self.furthest.recounts
        has_jumped = slot.step - slot.first > self.furthest.stride * max(1, slot.calls)
        return int(slot.first) if has_got_far and slot.first in (0, 1) and not has_jumped else None

    def offer(self, store: Any) -> None:
        """Before this member arrives at the store of a round: write what it knows, unless another knows more."""
        held, mine = "", " ".join(map(str, self.furthest))
        while _read(held) < self.furthest:
            before, held = held, bytes(store.compare_set(KEY, held, mine)).decode()
            if held == before:
                return

    def learn(self, store: Any) -> None:
        """After all members have arrived: read what they know."""
        if store.check([KEY]):
            self.furthest = max(self.furthest, _read(bytes(store.get(KEY)).decode()))


def _has_step(slot: Slot) -> bool:
    return 0 <= slot.step < math.inf


def _read(text: str) -> Furthest:
    """A later release may append numbers."""
    with suppress(ValueError):
        return Furthest(*map(int, text.split()[: len(Furthest._fields)]))
    return Furthest()
