"""Short ways to show signs to a watcher. The workers of a round start at the time 0."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from rdzv_launcher.rules.signs import WorkerSigns
from rdzv_launcher.watchers.interface import Action, NodeSnapshot, Round, Say, Watcher

OPTIONS = {"hang_timeout": None, "stall_timeout": None, "leave_notice": 0.0, "exit_timeout": 20.0}


def begun[SomeWatcher: Watcher](kind: type[SomeWatcher], this: Round | None = None, **options: Any) -> SomeWatcher:
    watcher = kind(OPTIONS | options)
    list(watcher.begin(this or Round()))
    return watcher


def snapshot(now: float, *workers: WorkerSigns, **more: Any) -> NodeSnapshot:
    return NodeSnapshot(now=now, signs_by_rank=dict(enumerate(workers)), **more)


def look(watcher: Watcher, now: float, *workers: WorkerSigns, **more: Any) -> list[Action]:
    return list(watcher.look(snapshot(now, *workers, **more)))


def said(actions: Iterable[Action]) -> str:
    """The lines for the log."""
    return "\n".join(action.text for action in actions if isinstance(action, Say))


def unsaid(actions: Iterable[Action]) -> list[Any]:
    """All but the lines for the log."""
    return [action for action in actions if not isinstance(action, Say)]
