"""Lets torchdata's loader resume with a sampler that draws its order as soon as it is asked for an iterator.

That loader asks more often when it resumes than when it begins, and each further call would draw another order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, cast

from rdzv_training.state.loaders import has_state, is_torchs_stream


def may_draw_again(loader: Any) -> bool:
    """Whether it is torchdata's loader with a state to resume from, and with a sampler that has none."""
    if not getattr(loader, "next_iter_state", None) or is_torchs_stream(loader):
        return False
    sampler = getattr(loader.batch_sampler, "sampler", None)
    return sampler is not None and not has_state(sampler) and not type(sampler).__module__.startswith("torchdata.")


class SameDraw[Snapshot]:
    """Stands in for the sampler while the loader starts.

    The first ``usual_count`` calls of ``iter()`` are those of an undisturbed start. Each further one repeats the last
    of them, and leaves the generators as they are.
    """

    def __init__(
        self, loader: Any, usual_count: int, read: Callable[[], Snapshot], restore: Callable[[Snapshot], None]
    ) -> None:
        self._owner = loader.batch_sampler
        self._sampler = loader.batch_sampler.sampler
        self._usual_count = usual_count
        self._read = read
        self._restore = restore
        self._snapshots: list[Snapshot] = []
        """Before each usual call."""

    @property
    def generator(self) -> Any:
        """A snapshot contains the sampler's own generator."""
        return getattr(self._sampler, "generator", None)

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
            return cast("Iterator[Any]", iter(self._sampler))

        self._restore(self._snapshots[-1])
        indices: Iterator[Any] = iter(self._sampler)
        self._restore(now)
        return indices
