"""Passes a notice on to the workers, and tells the leader that they would save, and when they have."""

from __future__ import annotations

from collections.abc import Iterator
from logging import INFO

from rdzv_engine.for_launcher import WorkersSaved
from rdzv_launcher.rules.signs import NEVER
from rdzv_launcher.watchers.interface import Action, Round, Say, Scene, Watcher

EARLY_SAVE_SECONDS = 1.0
"""A worker that hears of a notice from other workers may have saved so long before its own launcher knows of it."""


class Notices(Watcher):
    """Have the workers saved?"""

    _has_begun = _has_saved = _would_save = False
    _saves_count_from = 0.0

    def begin(self, _round: Round, /) -> Iterator[Action]:
        self._has_saved, self._would_save, self._saves_count_from = False, False, 0.0
        if (seconds := self.options["leave_notice"]) and not self._has_begun:
            self._has_begun = True
            yield Say(INFO, f"From now on, SIGTERM gives the workers {seconds:g} s to save their work.")

    def look(self, scene: Scene, /) -> Iterator[Action]:
        if scene.notice is None:
            self._saves_count_from = scene.now - EARLY_SAVE_SECONDS
        seconds = self.options["leave_notice"]
        if seconds and not self._would_save and any(signs.asks_for_notices for signs in scene.workers.values()):
            self._would_save = True
            yield WorkersSaved(would_within=seconds)
        if scene.notice is None or self._has_saved:
            return
        yield scene.notice
        may_save = [signs for signs in scene.workers.values() if not signs.has_exited and signs.raised == NEVER]
        if all(signs.saved > self._saves_count_from for signs in may_save):
            self._has_saved = True
            if may_save:
                yield Say(INFO, "The workers of this node have saved their work.")
            yield WorkersSaved()
