"""Follows one pass of a ``DataLoader`` over its dataset."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from functools import cached_property
from typing import Any

import torch

from .fingerprints import DATA_RUNS, data_in, fingerprint_of, fingerprint_of_repr, leaves
from .records import Delivery

_HEAD = 64
"""So many samples at the start of each column identify a dataset."""


class Epoch:
    """One pass of a loader's iterator.

    The iterator asks its sampler for indices ahead of time, and later delivers their batches in the same order.
    """

    def __init__(self, iterator: Any) -> None:
        self.undelivered_indices: deque[Any] = deque(maxlen=10_000)
        """The indices of the batches that are still to come. The limit bounds the memory if nothing takes them out.

        The probe's wrapper of the loader's ``_next_index()`` appends to it, in ``hooks``.
        """
        self._dataset = iterator._dataset
        self._sampler = iterator._index_sampler
        self._has_workers = iterator._num_workers > 0
        self._delivered_count = 0
        self._first_update: int | None = None
        """How many optimizer updates there had been when the first batch was delivered."""

        # Unwrap each Subset. After a new random split, the loader's indices are the same but mean other samples.
        self._subsets = []
        while isinstance(self._dataset, torch.utils.data.Subset):
            self._subsets.append(self._dataset.indices)
            self._dataset = self._dataset.dataset
        self._is_stream = isinstance(self._dataset, torch.utils.data.IterableDataset)

    @property
    def dataset_label(self) -> str:
        """A name of the loader that is the same in each start."""
        size = "" if self._is_stream else _length(self._dataset)
        return f"{type(self._dataset).__name__} {size}"

    def deliver(self, batch: object, update: int) -> Delivery:
        """Describe the loader's new batch: fingerprints of its indices and tensors, and its place in the pass.

        Its indices are the oldest in ``undelivered_indices``. ``update`` is the number of optimizer updates so far.
        """
        self._delivered_count += 1
        if self._first_update is None:
            self._first_update = update

        # A stream has no indices, and a sampler may yield other keys than numbers.
        has_indices = self.undelivered_indices and not self._is_stream
        sampled = self.undelivered_indices.popleft() if has_indices else None
        are_numbers = isinstance(sampled, list) and all(hasattr(index, "__index__") for index in sampled)
        indices = self._resolve(sampled) if are_numbers else sampled

        fingerprint_of_indices = None
        if sampled is not None:
            fingerprint_of_indices = fingerprint_of_repr([fingerprint_of(leaf) for leaf in leaves(indices)])

        return Delivery(
            indices=fingerprint_of_indices,
            parts=tuple(fingerprint_of(leaf, DATA_RUNS) for leaf in data_in(batch)),
            has_workers=self._has_workers,
            samples=self._samples,
            left=None if self._batch_count is None else self._batch_count - self._delivered_count,
            is_new_epoch=update == self._first_update,  # no optimizer has stepped since this pass began
            is_shuffled=are_numbers and sampled != sorted(sampled or ()),
        )

    def _resolve(self, indices: Any) -> list[int]:
        """Turn the loader's indices into those of the dataset below all subsets."""
        for subset in self._subsets:
            indices = [subset[index] for index in indices]
        return [int(index) for index in indices]

    @cached_property
    def _batch_count(self) -> int | None:
        return _length(self._sampler)

    @cached_property
    def _samples(self) -> str | None:
        """A fingerprint of the samples that this pass draws from; None if they are unknown.

        A script may choose them by a sampler's indices, by a ``Subset``, or by what it puts into the dataset. So this
        covers the chosen indices, and the first items of the dataset's columns.
        """
        with suppress(Exception):  # datasets and samplers are the script's own classes
            sampler = getattr(self._sampler, "sampler", self._sampler)  # the one inside a BatchSampler
            whole_subset = range(len(self._subsets[0])) if self._subsets else ()
            chosen = getattr(sampler, "indices", whole_subset)
            heads = _heads_of_columns(self._dataset)
            return fingerprint_of_repr([sorted(self._resolve(chosen)), heads])
        return None


def _heads_of_columns(dataset: Any) -> list[str]:
    """Return fingerprints of the first samples in each list, array or tensor that is as long as the dataset."""
    size = len(dataset)
    members = [dataset, *getattr(dataset, "tensors", ()), *getattr(dataset, "__dict__", {}).values()]
    sequences = [member for member in members if isinstance(member, list) or hasattr(member, "dtype")]
    columns = (sequence for sequence in sequences if _length(sequence) == size)
    return [fingerprint_of(leaf) for column in columns for leaf in leaves(column[:_HEAD])]


def _length(value: Any) -> int | None:
    with suppress(Exception):
        return len(value)
    return None
