"""Starts the script's loader, at its first batch or where a save has interrupted it."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

from torch.utils import data

from rdzv_training.plain.checksums import sum_tensors
from rdzv_training.plain.records import Moment, Position
from rdzv_training.plain.trees import is_dense, list_leaves
from rdzv_training.state.loaders import RestOfEpoch, find_sampler, has_state, is_torchs_stream, keeps_processes, length


@dataclass(slots=True, kw_only=True)
class Pass:
    """The pass of the present epoch."""

    loader: Any
    batches: Iterator[Any]
    at_start: Moment
    had_processes: bool
    index: int = 0
    """Of the batch that the script has, or gets next."""
    idle_index: int = 0
    """The batches from this index on have not trained."""
    is_running: bool = True


def split_bar(loader: Any) -> tuple[Any, Any]:
    """Return the loader within a progress bar of tqdm, and that bar; or the loader and None."""
    tqdm = sys.modules.get("tqdm.std")
    if tqdm is not None and isinstance(loader, tqdm.tqdm):
        return loader.iterable, loader
    return loader, None


def has_indices(loader: Any) -> bool:
    """Whether a batch can be skipped without loading it."""
    if not isinstance(loader, data.DataLoader) or is_torchs_stream(loader) or has_state(loader.dataset):
        return False
    return bool(type(loader).__iter__.__module__.startswith(("torch.", "torchdata.")))


def resumes_itself(loader: Any) -> bool:
    """Whether we save the loader's own state."""
    return has_state(loader) and not has_indices(loader)


def has_processes(loader: Any) -> bool:
    """Whether the loader has kept its processes from an earlier pass. Its next pass then draws no seed."""
    return keeps_processes(loader) and getattr(loader, "_iterator", None) is not None


def count_global_batch(loader: Any, world: int) -> int:
    """Return how many samples of an epoch all ranks take with one batch each; 0 if that is unknown."""
    if not isinstance(find_sampler(loader), data.DistributedSampler):
        return 0
    return int(getattr(loader.batch_sampler, "batch_size", 0) * world)


def count_done_batches(position: Position, loader: Any, world: int) -> int:
    """Return how many batches to skip. If they have another size now, it keeps the share of the epoch that is done."""
    count = position.batch_count or 0
    global_batch, pass_length = count_global_batch(loader, world), length(loader)
    if global_batch and position.global_batch:
        count = count * position.global_batch // global_batch
    elif pass_length and position.pass_length:
        count = count * pass_length // position.pass_length
    return min(count, pass_length - 1) if pass_length else count


def resume(loader: Any, skipped_count: int, *, had_processes: bool) -> Iterator[Any]:
    """Return a pass without its first batches. Its sampler draws as it did when the interrupted pass began."""
    source: Iterable[Any] = loader
    if not has_indices(loader):
        batches = iter(source)
        deque(islice(batches, skipped_count), maxlen=0)
        return batches

    if has_processes(loader):  # the script has looked at a batch before its loop
        loader._iterator = None  # that iterator would keep the real sampler

    rest = RestOfEpoch(loader, skipped_count)
    if had_processes:
        rest.draw_ahead()  # before the loader draws a seed for its new processes
    with rest.installed():
        batches = iter(source)
    rest.draw_order()
    return batches


def sum_batch(loader: Any, batch: Any) -> int | None:
    """Return a checksum of a batch's tensors; None if the loader's processes may have drawn random numbers for it."""
    if getattr(loader, "num_workers", 0):
        return None
    tensors = {path: leaf for path, leaf in list_leaves(batch).items() if is_dense(leaf)}
    return sum(sum_tensors(tensors).values()) % 2**63
