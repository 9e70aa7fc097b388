"""Measures what a restart costs, on the clock of one node."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from rdzv_core.events import Event, ProgressResumed, RankAssigned
from rdzv_core.torchrun.watchers.interface import Action, Emit, Scene, Watcher


class Downtime(Watcher):
    """How long was it from the last progress before a restart to the first after it, over any number of rounds?"""

    _since: float | None = None
    _round = 0

    def hear(self, event: Event, /) -> None:
        if isinstance(event, RankAssigned):
            if event.round > self._round + 1:  # the job may have progressed without this node
                self._since = None
            self._round = event.round

    def look(self, scene: Scene, /) -> Iterator[Action]:
        if (since := self._since) is not None and (times := _progress(scene)):
            self._since = None
            yield Emit(ProgressResumed, {"rank": scene.round.node_rank, "outage": min(times) - since})

    def end(self, scene: Scene, /) -> Iterable[Action]:
        self._since = max(_progress(scene), default=self._since)
        return ()


def _progress(scene: Scene) -> list[float]:
    return [signs.stepped for signs in scene.workers.values() if signs.calls]
