"""Follows one pass of a ``DataLoader`` over its dataset."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from functools import cached_property
from typing import Any

import torch

from .fingerprints import DATA_RUNS, data_in, leaves, of_text, of_value
from .records import Delivery


class Epoch:
    """A loader asks for indices ahead of time, and delivers their batches in the same order."""

    def __init__(self, iterator: Any) -> None:
        self.asked: deque[Any] = deque(maxlen=10_000)
        self._dataset, self._sampler = iterator._dataset, iterator._index_sampler
        self._has_workers = iterator._num_workers > 0
        self._delivered = 0
        self._first_update: int | None = None
        self._subsets = []
        while isinstance(self._dataset, torch.utils.data.Subset):  # a random split hides behind equal indices
            self._subsets.append(self._dataset.indices)
            self._dataset = self._dataset.dataset
        self._is_stream = isinstance(self._dataset, torch.utils.data.IterableDataset)

    @property
    def name(self) -> str:
        """A name of the loader that is the same in each start."""
        return f"{type(self._dataset).__name__} {'' if self._is_stream else _length(self._dataset)}"

    def deliver(self, batch: object, update: int) -> Delivery:
        """Describe the next batch, which comes before this update."""
        self._delivered += 1
        if self._first_update is None:
            self._first_update = update
        asked = self.asked.popleft() if self.asked and not self._is_stream else None
        is_plain = isinstance(asked, list) and all(hasattr(one, "__index__") for one in asked)
        indices = self._resolve(asked) if is_plain else asked
        return Delivery(
            indices=None if asked is None else of_text([of_value(one) for one in leaves(indices)]),
            parts=tuple(of_value(leaf, DATA_RUNS) for leaf in data_in(batch)),
            has_workers=self._has_workers,
            samples=self._samples,
            left=None if self._batches is None else self._batches - self._delivered,
            is_new_epoch=update == self._first_update,
            is_shuffled=is_plain and asked != sorted(asked or ()),
        )

    def _resolve(self, indices: Any) -> list[int]:
        for subset in self._subsets:
            indices = [subset[index] for index in indices]
        return [int(index) for index in indices]

    @cached_property
    def _batches(self) -> int | None:
        return _length(self._sampler)

    @cached_property
    def _samples(self) -> str | None:
        """A split is made by a sampler's indices, by a subset, or by the columns of the dataset itself."""
        with suppress(Exception):
            sampler = getattr(self._sampler, "sampler", self._sampler)
            chosen = getattr(sampler, "indices", range(len(self._subsets[0])) if self._subsets else ())
            dataset, size = self._dataset, len(self._dataset)
            members = [dataset, *getattr(dataset, "tensors", ()), *getattr(dataset, "__dict__", {}).values()]
            columns = [one for one in members if isinstance(one, list) or hasattr(one, "dtype")]
            heads = [of_value(leaf) for one in columns if _length(one) == size for leaf in leaves(one[:64])]
            return of_text([sorted(self._resolve(chosen)), heads])
        return None


def _length(value: Any) -> int | None:
    with suppress(Exception):
        return len(value)
    return None
