"""Keeps the last step that the workers have reported. The history carries it to those who look at the run."""

from __future__ import annotations

from collections.abc import Iterable

from rdzv_launcher.watchers.interface import Action, NodeSnapshot, Round, Watcher


class LastStep(Watcher):
    """At which step are the workers, and when did they make the first of their round?"""

    _last: tuple[int, float] | None = None
    _first_at: float | None = None

    def begin(self, _round: Round, /) -> Iterable[Action]:
        self._first_at = None
        return ()

    def look(self, snapshot: NodeSnapshot, /) -> Iterable[Action]:
        steps = [
            (signs.step, signs.progress_called_at)
            for signs in snapshot.signs_by_rank.values()
            if signs.step is not None
        ]
        self._last = max(steps, default=self._last)  # after a restart, the old step stays until a new one comes

        if self._first_at is None:
            times = [signs.progress_called_at for signs in snapshot.signs_by_rank.values() if signs.progress_count]
            self._first_at = min(times, default=None)
        return ()

    def read_first_time(self) -> float | None:
        """Return the monotonic time of this round's first step; None before it. Another thread calls this."""
        return self._first_at

    def read(self) -> tuple[int, float] | None:
        """Return the step and its monotonic time; None if none was reported. Another thread calls this."""
        return self._last
