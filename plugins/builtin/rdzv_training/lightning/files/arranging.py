"""Arranges the callbacks of a trainer so that a restart finds what they save, and refuses if none can."""

from __future__ import annotations

import os
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from rdzv_launcher.for_training import TrainingRefused
from rdzv_training.buckets.objects import is_url
from rdzv_training.folders.mounts import Mount
from rdzv_training.lightning.files.latest import find_complete, pattern_of, step_of
from rdzv_training.lightning.files.savers import (
    SUFFIX,
    Series,
    find_missed,
    has_metric,
    list_series,
)
from rdzv_training.lightning.resume.private import find_default_folder, is_tuners_finder, list_savers

_WEIGHTS_FOLDER = "weights"


@dataclass(frozen=True, slots=True, kw_only=True)
class Move:
    """A saver has got our folder."""

    folder: str
    default_folder: str | None
    """Where Lightning would have saved."""


def order_savers(trainer: Any) -> None:
    """Move the savers with a metric before the others.

    Lightning takes the best model from the first saver, and a regular save must contain that saver's new state.
    """
    savers = list_savers(trainer)
    in_order = iter(sorted(savers, key=lambda saver: not has_metric(saver)))
    trainer.callbacks = [next(in_order) if callback in savers else callback for callback in trainer.callbacks]


def place_savers(trainer: Any, folder: Path) -> dict[str, Move]:
    """Give our folder to each saver without one. Return the moves, by the savers' keys in a checkpoint.

    Lightning's default folder changes at each restart, with the logger's version.
    """
    moves = {}
    for saver in list_savers(trainer):
        if saver.dirpath is None:
            default_folder = find_default_folder(saver, trainer)

            # A start fails if it finds only weights, as after a kill before the first regular save.
            saver.dirpath = os.path.realpath(folder / _WEIGHTS_FOLDER if saver.save_weights_only else folder)
            moves[saver.state_key] = Move(folder=saver.dirpath, default_folder=default_folder)
    return moves


def keep_best_scores(checkpoint: dict[str, Any], moves: dict[str, Move]) -> None:
    """Let the savers that we have placed restore their scores, which Lightning drops if their folder was another.

    The old files stay where they are. Lightning deletes none outside a saver's folder.
    """
    for key, state in checkpoint.get("callbacks", {}).items():
        if key in moves:
            state["dirpath"] = moves[key].folder


def remove_finder(trainer: Any, finder_class: type) -> None:
    """At a resume, remove ``LearningRateFinder``. It would go back to step 0, and the optimizer has its rate."""
    trainer.callbacks = [
        callback for callback in trainer.callbacks if type(callback) is not finder_class or is_tuners_finder(callback)
    ]


def require_resumable(trainer: Any, folder: Path) -> None:
    """On rank 0: refuse a training whose saves a restart could not use, or that a lost node would destroy."""
    savers = list_savers(trainer)
    if savers and all(saver.save_weights_only for saver in savers):
        raise TrainingRefused(
            "Each ModelCheckpoint has save_weights_only=True, so a restart could not resume. Remove that argument, or "
            "add a ModelCheckpoint with another interval."
        )

    resolved = os.path.realpath(folder)
    all_series = [series for saver in savers for series in _list_series(saver)]
    missed = find_missed(all_series, resolved)
    if missed is not None and not _has_resumed_from(trainer, missed):
        raise TrainingRefused(
            f"ModelCheckpoint saves to {missed}, where a restart does not look. Give it dirpath={str(folder)!r}, a "
            f"filename without a slash, and the extension {SUFFIX}. If this run has saved already, move its latest "
            "checkpoint into that folder."
        )

    limits = [saver.save_top_k for saver in savers if any(each.is_found_in(resolved) for each in _list_series(saver))]
    if limits and -1 not in limits:
        Mount(folder).refuse_late_uploads("give ModelCheckpoint save_top_k=-1")


def require_nothing_left_behind(trainer: Any, folder: Path, moves: dict[str, Move]) -> None:
    """On rank 0: refuse to begin at step 0 if a saver has a checkpoint where ``latest_checkpoint()`` does not look."""
    patterns = []
    for saver in list_savers(trainer):
        move = moves.get(saver.state_key)
        if move is not None and move.default_folder is not None:
            patterns.append(pattern_of(move.default_folder))
        if saver.save_last == "link":  # Lightning deletes the old link before it makes the new one
            patterns += [series.pattern for series in _list_series(saver)]

    checkpoint = next(filter(None, map(find_complete, patterns)), None)
    if checkpoint is not None and step_of(checkpoint) != 0:
        raise TrainingRefused(
            f"This training would begin at step 0, although its ModelCheckpoint may have saved {checkpoint}. To "
            f"resume, move that file into {folder}. If it is from another run, give ModelCheckpoint a dirpath."
        )


def _list_series(saver: Any) -> list[Series]:
    return list_series(saver, saver.dirpath if is_url(saver.dirpath) else os.path.realpath(saver.dirpath))


def _has_resumed_from(trainer: Any, series: Series) -> bool:
    """Whether the script has found one of these files by itself."""
    path = trainer.ckpt_path
    if path is None:
        return False
    return fnmatchcase(str(path) if is_url(path) else os.path.realpath(path), series.pattern)
