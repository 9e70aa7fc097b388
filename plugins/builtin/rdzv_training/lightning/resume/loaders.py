"""What we know of a single data loader under Lightning, which may have wrapped its sampler."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch.utils import data

from rdzv_training.lightning.resume.private import unwrap_sampler
from rdzv_training.state.loaders import find_sampler, has_state, length

_FIXED_ORDERS = (data.SequentialSampler, data.DistributedSampler)
"""The order of these samplers depends on nothing but the epoch."""
_DRAWN_ORDERS = (data.RandomSampler, data.SubsetRandomSampler, data.WeightedRandomSampler)


def is_ordinary(loader: Any) -> bool:
    """Whether the loader has only torch's own parts, and so begins at its first batch. Another may resume itself."""
    if type(loader).__iter__ is not data.DataLoader.__iter__ or has_state(loader):
        return False
    has_own_batches = loader.batch_sampler is not None and type(loader.batch_sampler) is not data.BatchSampler
    return not has_own_batches and type(_find_own_sampler(loader)) in _FIXED_ORDERS + _DRAWN_ORDERS


def has_fixed_order(loader: Any) -> bool:
    """Whether the loader is known to draw no random number for its order."""
    return type(_find_own_sampler(loader)) in _FIXED_ORDERS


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


def _find_own_sampler(loader: Any) -> Any:
    return unwrap_sampler(find_sampler(loader))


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
