"""Lets a sampler of the script's own go on where it was, if it repeats its order.

Such a sampler may also resume by itself, and must then not be advanced a second time. So a checkpoint stores a checksum
of the epoch's first batch. Only a sampler that gives this batch again has begun anew.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Callable, Iterator
from functools import cached_property, partial
from itertools import chain, islice
from operator import itemgetter
from typing import Any

from torch.utils import data

from rdzv_training.lightning.resume import loaders
from rdzv_training.lightning.resume.private import START_PASS, Wrappers
from rdzv_training.state.loaders import has_state, is_torchs_stream, name_source_of_batches

Batches = Iterator[Any]
"""The indices of each batch."""


def has_own_order(loader: Any) -> bool:
    """Whether it is torch's loader of a map-style dataset, without a state, and with a sampler that we do not know."""
    if not isinstance(loader, data.DataLoader) or not hasattr(loader, START_PASS):
        return False
    if type(loader).__iter__ is not data.DataLoader.__iter__ or is_torchs_stream(loader):
        return False
    return not has_state(loader) and not loaders.is_ordinary(loader)


class _Pass:
    """One start of a sampler. It takes nothing from the sampler until its first batch is needed."""

    def __init__(self, batches: Batches, begin: Callable[[Batches], Batches]) -> None:
        self._batches = batches
        self._begin = begin

    def draw_order(self) -> Batches:
        """Return the batches that are left. The first call makes the sampler draw."""
        return self._rest

    @cached_property
    def _rest(self) -> Batches:
        return self._begin(self._batches)

    def __iter__(self) -> Batches:
        return self

    def __next__(self) -> Any:
        return next(self._rest)


class OwnOrder:
    """Stands in for the sampler of one loader, but only for that loader's iterators. The script sees its own sampler.

    A hook may start further passes, to look at a batch. Each pass keeps its own batches, and only the earliest pass of
    an epoch gives the checksum.
    """

    def __init__(self, loader: Any, wrappers: Wrappers) -> None:
        self._loader = loader
        self._attribute = name_source_of_batches(loader)
        self._sampler = getattr(loader, self._attribute)
        wrappers.wrap(loader, START_PASS, self._start_pass)

        self.checksum: int | None = None
        """Of the indices in this epoch's first batch; None if they are unknown."""
        self._pass_count = 0
        self._epochs_pass = 0
        """The number of the pass that has given the checksum."""
        self._passes_before_epoch = 0

        self._skipped_count: int | None = None
        """The batches that the next pass leaves out if it repeats the order; None unless that pass resumes an epoch."""
        self._resumed_pass: _Pass | None = None
        self._is_pass_drawn_ahead = False

    def begin_epoch(self) -> None:
        """Lightning is about to start the loader for an epoch."""
        self.checksum = None
        self._passes_before_epoch = self._pass_count

    def prepare_resume(self, checksum: int, skipped_count: int) -> None:
        """Let the next pass leave out its first batches, if the first of them has this checksum."""
        self.checksum = checksum
        self._epochs_pass = 0  # no pass of this process may replace the checksum
        self._skipped_count = skipped_count

    def draw_ahead(self) -> None:
        """After :meth:`prepare_resume`: let the sampler draw now, and keep that pass for the start of the loader."""
        self._make_pass().draw_order()
        self._is_pass_drawn_ahead = True

    def finish_resume(self) -> None:
        """The loader has started. Skip the batches now, and let any later pass begin at its first batch."""
        # If no batch is done, the sampler draws when the training fetches the first, as it did before the restart.
        if self._skipped_count and self._resumed_pass is not None:
            self._resumed_pass.draw_order()
        self._skipped_count = self._resumed_pass = None
        self._is_pass_drawn_ahead = False

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Batches:
        return self._make_pass()

    def _make_pass(self) -> _Pass:
        # A loader with processes asks for two passes when it starts, and uses the second.
        if self._is_pass_drawn_ahead and self._resumed_pass is not None:
            return self._resumed_pass
        if self._skipped_count is not None:
            self._resumed_pass = _Pass(iter(self._sampler), partial(self._skip_if_repeated, self._skipped_count))
            return self._resumed_pass

        self._pass_count += 1
        return _Pass(iter(self._sampler), partial(self._note_first_batch, self._pass_count))

    def __reduce__(self) -> tuple[Any, ...]:
        # While a loader starts its processes, a bound collate_fn can bring the loader into their pickle.
        return itemgetter(0), ([self._sampler],)

    def _start_pass(self, start: Callable[[], Any]) -> Any:
        self._sampler = getattr(self._loader, self._attribute)  # the script may have replaced it
        vars(self._loader)[self._attribute] = self  # a DataLoader forbids the assignment
        try:
            return start()
        finally:
            vars(self._loader)[self._attribute] = self._sampler

    def _note_first_batch(self, number: int, batches: Batches) -> Batches:
        first = list(islice(batches, 1))

        # A hook's pass starts after Lightning's, but may be the first to fetch a batch.
        is_earliest = self.checksum is None or number < self._epochs_pass
        if number > self._passes_before_epoch and is_earliest:
            self.checksum = _compute_checksum(first)
            self._epochs_pass = number
        return chain(first, batches)

    def _skip_if_repeated(self, skipped_count: int, batches: Batches) -> Batches:
        first = list(islice(batches, 1))
        rest = chain(first, batches)
        if _compute_checksum(first) == self.checksum:
            deque(islice(rest, skipped_count), maxlen=0)
        return rest


def _compute_checksum(batches: list[Any]) -> int:
    return zlib.crc32(repr(batches).encode())
