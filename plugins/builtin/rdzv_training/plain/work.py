"""Sees whether a step has trained, and whether the loop is between two steps of its optimizer."""

from __future__ import annotations

from typing import Any
from weakref import WeakSet

import torch

_MOST_ACCUMULATIONS = 1000
"""After so many batches, a save no longer waits for an optimizer. Its steps may be of a kind that we cannot see."""

_count_operations = torch.autograd._get_sequence_nr
"""Rises with each operation that autograd records in this thread."""


class Work:
    """Call :meth:`begin` and :meth:`end` around each step of the loop, and :meth:`note_update` from a hook."""

    def __init__(self, *, has_optimizer: bool) -> None:
        self._has_optimizer = has_optimizer
        self._has_used_autograd = False
        self._operations_at_begin = 0
        self._operations_at_update = 0
        self._has_updated = False
        self._accumulated_count = 0
        """The batches that have trained since the last step of an optimizer."""
        self.finished_optimizers: WeakSet[Any] = WeakSet()
        """Those whose gradients are used up. A later forward pass within a step of the loop empties this set."""

    @property
    def is_between_updates(self) -> bool:
        """Whether to save now. Other gradients are saved too, but FSDP2 hides those that it accumulates."""
        is_accumulating = self._has_optimizer and 0 < self._accumulated_count < _MOST_ACCUMULATIONS
        return not is_accumulating

    def begin(self) -> None:
        """The script gets a batch."""
        self._operations_at_begin = _count_operations()
        self._has_updated = False

    def note_update(self, optimizer: Any) -> None:
        """An optimizer has stepped, perhaps between two passes."""
        operations = _count_operations()
        if operations != self._operations_at_update:  # the others may have got new gradients
            self._operations_at_update = operations
            self.finished_optimizers.clear()
        self.finished_optimizers.add(optimizer)

        self._has_optimizer = self._has_updated = True
        self._accumulated_count = 0

    def end(self, *, has_returned: bool) -> bool:
        """Return whether the script has trained on that batch. ``has_returned`` means that it asks for the next one."""
        has_used_autograd = _count_operations() != self._operations_at_begin
        self._has_used_autograd |= has_used_autograd
        if self._has_updated:
            # A backward pass may have followed the update, as when an epoch ends within an accumulation.
            if _count_operations() != self._operations_at_update:
                self.finished_optimizers.clear()
            return True
        if has_used_autograd:
            self._accumulated_count += 1
            self.finished_optimizers.clear()
            return True

        # A script without autograd gives no sign of its work.
        return has_returned and not self._has_used_autograd
