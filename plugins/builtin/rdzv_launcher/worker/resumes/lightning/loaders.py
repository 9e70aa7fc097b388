"""What we know of a single data loader, and how to start it in the middle. One start of a loader is a *pass*."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from itertools import chain, islice
from typing import Any

import torch
from torch.utils import data

from rdzv_launcher.worker.resumes.lightning.private import unwrap_sampler
from rdzv_launcher.worker.resuming import length

_FIXED_ORDERS = (data.SequentialSampler, data.DistributedSampler)
"""The order of these samplers depends on nothing but the epoch."""
_DRAWN_ORDERS = (data.RandomSampler, data.SubsetRandomSampler, data.WeightedRandomSampler)


def has_state(loader: Any) -> bool:
    """Whether Lightning saves a state for this loader."""
    return hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict")


def is_ordinary(loader: Any) -> bool:
    """Whether the loader has only torch's own parts, and so begins at its first batch. Another may resume itself."""
    if type(loader).__iter__ is not data.DataLoader.__iter__ or has_state(loader):
        return False
    has_own_batches = loader.batch_sampler is not None and type(loader.batch_sampler) is not data.BatchSampler
    return not has_own_batches and type(_find_own_sampler(loader)) in _FIXED_ORDERS + _DRAWN_ORDERS


def has_fixed_order(loader: Any) -> bool:
    """Whether the loader is known to draw no random number for its order."""
    return type(_find_own_sampler(loader)) in _FIXED_ORDERS


def keeps_processes(loader: Any) -> bool:
    """Whether only the loader's first pass starts processes, and draws a seed for them."""
    return bool(getattr(loader, "persistent_workers", False))


def is_torchs_stream(loader: Any) -> bool:
    """Whether it is a ``DataLoader`` of an iterable dataset. A start of such a loader draws no order."""
    return isinstance(loader, data.DataLoader) and isinstance(loader.dataset, data.IterableDataset)


def draw_seed_of_pass(loader: Any) -> None:
    """Advance the generator as a ``DataLoader`` does when it starts a later pass."""
    if not keeps_processes(loader):
        torch.empty((), dtype=torch.int64).random_(generator=loader.generator)


def abandon_pass(loader: Any) -> None:
    """Let a loader use up the state that it has loaded, so that its next pass is a new one."""
    batches = iter(loader)
    if length(loader):  # take no batch from a stream, which may go on where it was
        next(batches, None)


def list_generators(loader: Any) -> list[torch.Generator]:
    """Return the generators that the script has given to the loader or its sampler."""
    candidates = (getattr(owner, "generator", None) for owner in (loader, _find_own_sampler(loader)))
    return [candidate for candidate in candidates if isinstance(candidate, torch.Generator)]


def count_samples(loader: Any) -> int:
    """Return the length of the loader's dataset; 0 if that is unknown."""
    return length(getattr(loader, "dataset", None))


def set_epoch(loader: Any, epoch: int) -> None:
    """Tell the loader's sampler the epoch, as Lightning does when an epoch begins."""
    for owner in (loader, getattr(loader, "batch_sampler", None)):
        sampler = getattr(owner, "sampler", None)
        if sampler is not None and hasattr(sampler, "set_epoch"):
            sampler.set_epoch(epoch)


def find_sampler(loader: Any) -> Any:
    """Return the sampler that the loader uses; None if it has none."""
    owner = loader if getattr(loader, "batch_sampler", None) is None else loader.batch_sampler
    return getattr(owner, "sampler", None)


def name_source_of_batches(loader: Any) -> str:
    """Return the attribute of a ``DataLoader`` from which its iterators take the indices of each batch."""
    return "sampler" if loader.batch_sampler is None else "batch_sampler"


def _find_own_sampler(loader: Any) -> Any:
    return unwrap_sampler(find_sampler(loader))


class RestOfEpoch:
    """Stands in for the sampler of an ordinary loader, and leaves out the first batches of one pass.

    It loads no sample for them. A loader that keeps its processes also keeps this object, for all later passes.
    """

    def __init__(self, loader: Any, skipped_count: int) -> None:
        self._loader = loader
        self._attribute = name_source_of_batches(loader)
        self._sampler = getattr(loader, self._attribute)
        self._skipped_count = skipped_count
        self._is_first_pass = True

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Let a pass that starts in this context use this object."""
        vars(self._loader)[self._attribute] = self  # a DataLoader forbids the assignment
        try:
            yield
        finally:
            vars(self._loader)[self._attribute] = self._sampler

    def draw_order(self) -> Iterator[Any]:
        """Return the rest of the first pass. If batches are skipped, the first call makes the sampler draw."""
        return self._rest

    def draw_ahead(self) -> None:
        """Make the sampler draw now, even if no batch is skipped."""
        batches = self._rest
        self._rest = chain(list(islice(batches, 1)), batches)

    @cached_property
    def _rest(self) -> Iterator[Any]:
        batches: Iterator[Any] = iter(self._sampler)
        deque(islice(batches, self._skipped_count), maxlen=0)
        return batches

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        # A loader with processes asks for two iterators, and uses the second. So decide only at the first batch.
        batches = self.draw_order() if self._is_first_pass else self._sampler
        self._is_first_pass = False
        yield from batches


class StartedLoader:
    """Stands in for a loader while Lightning starts it, and hands over a pass that we have started."""

    def __init__(self, loader: Any, first_pass: Iterator[Any]) -> None:
        self._loader = loader
        self._first_pass: Iterator[Any] | None = first_pass

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        first_pass, self._first_pass = self._first_pass, None
        return iter(self._loader) if first_pass is None else first_pass
