"""Lets torchdata's loader resume with a sampler that draws its order as soon as it is asked for an iterator.

That loader asks more often when it resumes than when it begins, and each further call would draw another order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain, islice
from operator import itemgetter
from typing import Any

from rdzv_training.state.loaders import has_state, is_torchs_stream


def may_draw_again(loader: Any) -> bool:
    """Whether it is torchdata's loader with a state to resume from, and with a sampler that has none."""
    if not getattr(loader, "next_iter_state", None) or is_torchs_stream(loader):
        return False
    sampler = getattr(loader.batch_sampler, "sampler", None)
    return sampler is not None and not has_state(sampler) and not type(sampler).__module__.startswith("torchdata.")


class SameDraw[Snapshot]:
    """Stands in for the sampler while the loader starts.

    The first calls of ``iter()`` are those of an undisturbed start. Each further one repeats the last of them, and
    leaves the generators as they are.
    """

    def __init__(
        self, loader: Any, read: Callable[[], Snapshot], restore: Callable[[Snapshot], None], *, had_processes: bool
    ) -> None:
        self._owner = loader.batch_sampler
        self._sampler = loader.batch_sampler.sampler
        self._had_processes = had_processes
        """The interrupted pass began with the processes of the last one, and so drew no seed before its order."""
        self._usual_count = 2 if loader.num_workers > 0 and not had_processes else 1
        """A loader that starts processes asks for two iterators, and uses the second."""
        self._read = read
        self._restore = restore
        self._snapshots: list[Snapshot] = []
        """Before each usual call."""

    def __getattr__(self, name: str) -> Any:
        """A batch sampler may read the sampler's ``dataset``, and a snapshot reads its ``generator``."""
        return getattr(self._sampler, name)

    def __reduce__(self) -> tuple[Any, ...]:
        # While a loader starts its processes, a bound collate_fn can bring the loader into their pickle.
        return itemgetter(0), ([self._sampler],)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Let a pass that starts in this context use this object."""
        self._owner.sampler = self
        try:
            yield
        finally:
            self._owner.sampler = self._sampler

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        now = self._read()
        if len(self._snapshots) < self._usual_count:
            self._snapshots.append(now)
            return self._draw()

        self._restore(self._snapshots[-1])
        indices = self._draw()
        self._restore(now)
        return indices

    def _draw(self) -> Iterator[Any]:
        indices: Iterator[Any] = iter(self._sampler)
        if not self._had_processes or has_state(indices):
            return indices

        # Most samplers draw only for their first index. By then, the loader has drawn a seed for its new processes.
        return chain(list(islice(indices, 1)), indices)
