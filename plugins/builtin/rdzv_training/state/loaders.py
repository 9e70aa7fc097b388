"""What we know of a single data loader, and how to start it in the middle. One start of a loader is a *pass*."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from itertools import chain, islice
from typing import Any, cast

lazy import torch


def length(thing: Any) -> int:
    """Return the length of a dataset or a loader; 0 if it has none."""
    try:
        return len(thing)
    except TypeError, NotImplementedError:
        return 0


def has_state(loader: Any) -> bool:
    """Whether the loader can save its own place."""
    return hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict")


def keeps_processes(loader: Any) -> bool:
    """Whether only the loader's first pass starts processes, and draws a seed for them."""
    return bool(getattr(loader, "persistent_workers", False))


def is_torchs_stream(loader: Any) -> bool:
    """Whether it is a ``DataLoader`` of an iterable dataset. A start of such a loader draws no order."""
    data = torch.utils.data
    return isinstance(loader, data.DataLoader) and isinstance(loader.dataset, data.IterableDataset)


def draw_seed_of_pass(loader: Any) -> None:
    """Advance the generator as a ``DataLoader`` does when it starts a later pass."""
    if not keeps_processes(loader):
        torch.empty((), dtype=torch.int64).random_(generator=loader.generator)


def start_pass(loader: Any) -> Iterator[Any]:
    """Start a loader that may have loaded a state.

    torchdata reads a stream without a state up to its position, and counts those batches again. The next resume would
    then skip twice as many. So this sets the count back.
    """
    state = getattr(loader, "next_iter_state", None)
    batches: Any = iter(loader)

    match state if type(batches).__module__.startswith("torchdata.") else None:
        case {"_iterator_finished": False, "_num_yielded": count}:
            batches._num_yielded = count
        case {"_iterator_finished": False, "_snapshot": {"_snapshot_step": count}, "_steps_since_snapshot": since}:
            batches._num_yielded = count + since
            batches._snapshot["_snapshot_step"] = count
    return cast("Iterator[Any]", batches)


def find_sampler(loader: Any) -> Any:
    """Return the sampler that the loader uses; None if it has none."""
    owner = loader if getattr(loader, "batch_sampler", None) is None else loader.batch_sampler
    return getattr(owner, "sampler", None)


def name_source_of_batches(loader: Any) -> str:
    """Return the attribute of a ``DataLoader`` from which its iterators take the indices of each batch."""
    return "sampler" if loader.batch_sampler is None else "batch_sampler"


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
        self._started: Iterator[Any] | None = None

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
        batches: Iterator[Any] = iter(self._sampler) if self._started is None else self._started
        deque(islice(batches, self._skipped_count), maxlen=0)
        return batches

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        if not self._is_first_pass:
            return cast("Iterator[Any]", iter(self._sampler))

        # A sampler may draw its order as soon as it is asked for an iterator, so ask whenever the loader does.
        if "_rest" not in vars(self):
            self._started = iter(self._sampler)
        return self._follow_first_pass()

    def _follow_first_pass(self) -> Iterator[Any]:
        # A loader with processes asks for two iterators, and uses the second. So begin only at the first batch.
        self._is_first_pass = False
        yield from self.draw_order()
