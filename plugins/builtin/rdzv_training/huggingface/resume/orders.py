"""Keeps the order of an epoch that a sampler draws from torch's global generator, as with grouping by length.

After a resume within an epoch, the trainer lets the sampler draw again, and skips the first batches of that new order.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

import torch
from torch.utils import data
from transformers.trainer_pt_utils import LengthGroupedSampler

from rdzv_training.huggingface.resume import internals

_DRAWING_SAMPLERS = (LengthGroupedSampler, data.RandomSampler, data.SubsetRandomSampler, data.WeightedRandomSampler)
"""Each draws all that its order depends on when it gives its first index."""


class KeptOrder:
    """Stands in for such a sampler."""

    def __init__(self, sampler: Collection[int]) -> None:
        self._sampler = sampler
        self.before_draw: torch.Tensor | None = None
        """The state of the generator from which the order of this epoch was drawn."""
        self._repeats_draw = False

    def repeat(self, before_draw: torch.Tensor) -> None:
        """Draw the next order from this state, and leave the generator as it is."""
        self.before_draw = before_draw
        self._repeats_draw = True

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[int]:
        now = torch.get_rng_state()
        if not self._repeats_draw or self.before_draw is None:
            self.before_draw = now
            return iter(self._sampler)

        self._repeats_draw = False
        torch.set_rng_state(self.before_draw)
        order = list(self._sampler)
        torch.set_rng_state(now)
        return iter(order)


def restore_epoch(loader: Any, epoch: int) -> None:
    """Tell a batch sampler the resumed epoch. The trainer misses it behind the wrapper that skips the first batches."""
    batches = internals.find_batch_sampler(loader)
    if hasattr(batches, "set_epoch") and internals.tells_batch_samplers_their_epoch():
        batches.set_epoch(epoch)


def keep_order(loader: Any) -> KeptOrder | None:
    """Put a :class:`KeptOrder` into the loader; None if its sampler is of another kind."""
    batches = internals.find_batch_sampler(loader)
    if type(batches) is not data.BatchSampler:
        return None
    if type(batches.sampler) not in _DRAWING_SAMPLERS or batches.sampler.generator is not None:
        return None

    order = KeptOrder(batches.sampler)
    batches.sampler = order
    return order
