"""Says what a restart can destroy, to a job that had none before ``RDZV_OVERRIDE``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from logging import WARNING
from typing import Any

from rdzv_launcher.watchers.interface import Action, NodeSnapshot, Round, Say, Watcher


class RestartWarning(Watcher):
    """Warns at the first restart, if the script reports no steps, that nobody checks whether it resumes.

    ``instead`` is a sentence that tells the user how to end the job in place of a restart.
    """

    def __init__(self, options: Mapping[str, Any], instead: str) -> None:
        super().__init__(options)
        self._instead = instead
        self._starts = 0
        self._has_steps = False

    def begin(self, _round: Round, /) -> Iterator[Action]:
        self._starts += 1
        is_first_restart = self._starts == 2
        if is_first_restart and not self._has_steps:  # with reported steps, resumes.py checks the resume
            text = (
                "The workers start again from the first line of the script. They report no steps, so the launcher "
                "cannot check that they resume. If they do not load their last checkpoint, they may overwrite or "
                "delete it."
            )
            yield Say(WARNING, f"{text} {self._instead}")

    def end(self, snapshot: NodeSnapshot, /) -> Iterable[Action]:
        self._has_steps |= any(signs.reports_steps for signs in snapshot.signs_by_rank.values())
        return ()
