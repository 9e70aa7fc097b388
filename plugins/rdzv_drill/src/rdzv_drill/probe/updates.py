"""Writes a record for each update of an optimizer, and holds the process until the drill has read it.

With several optimizers, a step has several updates. Their turn, a number that grows with each, tells them apart.
"""

from __future__ import annotations

import os
import threading
import time
from collections import Counter
from typing import Any

import torch

from .batches import Batches
from .fingerprints import fingerprint_of_repr, sample_of
from .journal import Journal
from .records import State, Update
from .states import States, parameters_of
from .surveys import TensorSurveys

TURNS_PER_STEP = 1024
"""Each step begins at a multiple of this, so that ranks with different numbers of optimizers agree on its turn."""


class Updates:
    """Counts and records the updates of this process."""

    def __init__(self, journal: Journal, batches: Batches) -> None:
        self._journal = journal
        self._batches = batches
        self._states = States()
        self.tensor_surveys = TensorSurveys(self._states)
        self._count_by_optimizer: Counter[int] = Counter()
        self._turn = 0
        """The turn of the latest update. All ranks begin a step with the same one."""
        self._states_before_step: dict[int, State] = {}
        """By the id of an optimizer whose ``step()`` runs now, its state before that."""
        self.scaler: Any = None
        """The gradient scaler whose ``step()`` runs now."""

    @property
    def step(self) -> int:
        """The number of steps so far."""
        return max(self._count_by_optimizer.values(), default=0)

    @property
    def count(self) -> int:
        """The number of updates so far."""
        return self._count_by_optimizer.total()

    def begin(self, optimizer: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> None:
        """Read an optimizer's state before its ``step()``, and keep it for the record that :meth:`end` writes.

        Skip a framework's wrapper, a step without rate, gradients or closure, and one in a CUDA graph's capture.
        """
        if is_capturing():
            return
        with self._journal.catching():
            if _is_wrapper(optimizer):  # the optimizer inside gets the hook too
                return
            # With a closure, as in Lightning, the forward pass is still to come. So it may have no gradients yet.
            has_closure = any(map(callable, (*arguments[1:], *keywords.values())))
            if has_closure or not _is_empty(optimizer):
                self._states_before_step[id(optimizer)] = self._read(optimizer)

    def end(self, optimizer: Any, *_: object) -> None:
        """The hook after ``step()``. If an optimizer calls another, only the inner one counts."""
        if state := self._states_before_step.get(id(optimizer)):
            self._states_before_step.clear()
            self._write(optimizer, state, is_skipped=False)

    def skip(self, optimizer: Any) -> None:
        """Note a step that the scaler has left out. It has used its batch."""
        with self._journal.catching():
            while _is_wrapper(optimizer):
                optimizer = vars(optimizer).get("optimizer") or optimizer._optimizer
            self._write(optimizer, self._read(optimizer), is_skipped=True)

    def _read(self, optimizer: Any) -> State:
        """Return an optimizer's state before its update. If they are due, also find schedulers and list all tensors."""
        # A search of the heap is slow. So only the first optimizer makes one, and only rank 0 a survey.
        is_first = self._states.number_of(optimizer) == 1
        if is_first and self.tensor_surveys.is_first_step_to_survey:
            self._states.find_schedulers()
        state = self._states.read(optimizer, self.scaler)
        if is_first and _rank_and_world_size()[0] == 0:
            self.tensor_surveys.list_tensors_if_due(optimizer)
        return state

    def _write(self, optimizer: Any, state: State, *, is_skipped: bool) -> None:
        """Write an update, with the state before it, into the journal that ``rdzv drill`` reads from outside the job.

        Then wait until the drill lets the job go on, or kills it.
        """
        with self._journal.catching():
            number = self._states.number_of(optimizer)
            self._count_by_optimizer[number] += 1
            # The first update of a step jumps to that step's first turn. Further updates count on from there.
            self._turn = max(self._turn + 1, self.step * TURNS_PER_STEP)
            rank, world = _rank_and_world_size()
            update = Update(
                pid=os.getpid(),
                rank=rank,
                world=world,
                step=self.step,
                optimizer=number,
                kind=type(optimizer).__name__,
                shapes=fingerprint_of_repr([tuple(parameter.shape) for parameter in parameters_of(optimizer)]),
                state=state,
                batch=self._batches.take(),  # the data since the previous update
                at=time.monotonic(),
                turn=self._turn,
                thread=threading.get_native_id(),
                is_skipped=is_skipped,
                survey=self.tensor_surveys.take() if number == 1 else (),  # only the first optimizer makes surveys
            )
            self._journal.write("update", update)
            # Wait until the drill lets the job go on after this turn.
            self._journal.await_gate(self._turn)


def is_capturing() -> bool:
    """Whether a CUDA graph is being captured. To read a tensor would break the capture."""
    return bool(torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())


def _is_wrapper(optimizer: Any) -> bool:
    """Whether this is a framework's wrapper around the real optimizer."""
    return "param_groups" not in vars(optimizer)


def _is_empty(optimizer: Any) -> bool:
    """Whether this step has no rate and no gradients. ``get_state_dict()`` makes one, only to create the state."""
    if any(group.get("lr") != 0 for group in optimizer.param_groups):
        return False
    gradients = (parameter.grad for parameter in parameters_of(optimizer) if parameter.grad is not None)
    return not any(sample_of(gradient).any() for gradient in gradients)


def _rank_and_world_size() -> tuple[int, int]:
    if torch.distributed.is_available() and torch.distributed.is_initialized():
        return torch.distributed.get_rank(), torch.distributed.get_world_size()
    return int(os.environ.get("RANK") or 0), int(os.environ.get("WORLD_SIZE") or 1)
