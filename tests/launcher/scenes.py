"""Short ways to show signs to a watcher. The workers of a round start at the time 0."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeVar

from rdzv_launcher.rules.signs import Signs
from rdzv_launcher.watchers.interface import Action, Round, Say, Scene, Watcher

OPTIONS = {"hang_timeout": None, "stall_timeout": None, "leave_notice": 0.0, "exit_timeout": 20.0}

SomeWatcher = TypeVar("SomeWatcher", bound=Watcher)


def begun(kind: type[SomeWatcher], this: Round | None = None, **options: Any) -> SomeWatcher:
    watcher = kind(OPTIONS | options)
    list(watcher.begin(this or Round()))
    return watcher


def scene(now: float, *workers: Signs, **more: Any) -> Scene:
    return Scene(now=now, workers=dict(enumerate(workers)), **more)


def look(watcher: Watcher, now: float, *workers: Signs, **more: Any) -> list[Action]:
    return list(watcher.look(scene(now, *workers, **more)))


def said(actions: Iterable[Action]) -> str:
    """The lines for the log."""
    return "\n".join(action.text for action in actions if isinstance(action, Say))


def unsaid(actions: Iterable[Action]) -> list[Any]:
    """All but the lines for the log."""
    return [action for action in actions if not isinstance(action, Say)]
