"""Keeps the last step that the workers have reported. The history carries it to those who look at the run."""

from __future__ import annotations

from collections.abc import Iterable

from rdzv_launcher.watchers.interface import Action, NodeSnapshot, Watcher


class LastStep(Watcher):
    """At which step are the workers?"""

    _last: tuple[int, float] | None = None

    def look(self, snapshot: NodeSnapshot, /) -> Iterable[Action]:
        steps = [
            (signs.step, signs.progress_called_at)
            for signs in snapshot.signs_by_rank.values()
            if signs.step is not None
        ]
        self._last = max(steps, default=self._last)  # after a restart, the old step stays until a new one comes
        return ()

    def read(self) -> tuple[int, float] | None:
        """Return the step and its monotonic time; None if none was reported. Another thread calls this."""
        return self._last
