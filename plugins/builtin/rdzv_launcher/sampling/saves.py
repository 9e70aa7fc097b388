"""Carries what a job has saved from round to round; see :mod:`rdzv_training.checkpoints.saved_work`."""

from __future__ import annotations

import time
from collections.abc import Callable

from rdzv_core.api import SavedWork
from rdzv_engine.for_launcher import DynamicRendezvousHandler
from rdzv_launcher.worker.saves_memory import LauncherSaves

Answer = Callable[[SavedWork | None], None]

RECALL_SECONDS = 3.0
"""For so long after its round has formed, a training at step 0 waits until its launcher has read the history."""


class KnownSaves:
    """What this launcher knows of its job's saves.

    The handler's threads refer to this object. So it must not keep the handler, which would then never be freed.
    """

    def __init__(self) -> None:
        self._memory: LauncherSaves | None = None
        """That of the last round, if this node had rank 0 in it."""
        self._last_work: SavedWork | None = None
        self._last_round = 0
        """These two are from the last round in which rank 0 has begun a training on this node."""
        self._round = 0
        self._recall: Callable[[range, Answer], None] = lambda _rounds, answer: answer(None)

    def take_recall(self, recall: Callable[[range, Answer], None]) -> None:
        """See :attr:`rdzv_core.api.Observers.take_recall`."""
        self._recall = recall

    def begin(self, handler: DynamicRendezvousHandler, node_rank: int, memory: LauncherSaves | None) -> None:
        """A round has formed, whose workers will find ``memory``. Call this before they start; it does not wait."""
        if self._memory is not None and (work := self._memory.read_current()):
            self._last_work = work
            self._last_round = self._round

        self._round = handler.round
        if memory is None or node_rank != 0:
            self._memory = None
            return

        # If another node has had rank 0 meanwhile, its reports are newer than ours.
        own_work = self._last_work
        memory.write_header(handler.local_addr, awaited_until=time.monotonic() + RECALL_SECONDS)
        other_rounds = range(self._last_round + 1, self._round)
        self._recall(other_rounds, lambda witnessed: memory.write_earlier(witnessed or own_work))
        self._memory = memory

    def read(self) -> SavedWork | None:
        """See :attr:`rdzv_core.api.Observers.saved_work`. Another thread calls this."""
        memory = self._memory
        if memory is None:
            return None
        return memory.read_current() or memory.read_earlier()
