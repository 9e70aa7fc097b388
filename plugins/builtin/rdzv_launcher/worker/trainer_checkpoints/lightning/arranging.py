"""Arranges the callbacks of a trainer so that a restart finds what they save, and refuses if none can."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from rdzv_launcher.worker.mounts import Mount
from rdzv_launcher.worker.refusal import TrainingRefused
from rdzv_launcher.worker.resumes.lightning.private import is_tuners_finder, list_savers
from rdzv_launcher.worker.trainer_checkpoints.lightning.savers import (
    SUFFIX,
    Series,
    find_missed,
    has_metric,
    list_series,
)
from rdzv_launcher.worker.trainer_checkpoints.shared_folder import is_url

_WEIGHTS_FOLDER = "weights"


def order_savers(trainer: Any) -> None:
    """Move the savers with a metric before the others.

    Lightning takes the best model from the first saver, and a regular save must contain that saver's new state.
    """
    savers = list_savers(trainer)
    in_order = iter(sorted(savers, key=lambda saver: not has_metric(saver)))
    trainer.callbacks = [next(in_order) if callback in savers else callback for callback in trainer.callbacks]


def place_savers(trainer: Any, folder: Path) -> dict[str, str]:
    """Give our folder to each saver without one. Return their new folders, by their keys in a checkpoint.

    Lightning's default folder changes at each restart, with the logger's version.
    """
    folders = {}
    for saver in list_savers(trainer):
        if saver.dirpath is None:
            # A start fails if it finds only weights, as after a kill before the first regular save.
            saver.dirpath = os.path.realpath(folder / _WEIGHTS_FOLDER if saver.save_weights_only else folder)
            folders[saver.state_key] = saver.dirpath
    return folders


def keep_best_scores(checkpoint: dict[str, Any], folders: dict[str, str]) -> None:
    """Let the savers that we have placed restore their scores, which Lightning drops if their folder was another.

    The old files stay where they are. Lightning deletes none outside a saver's folder.
    """
    for key, state in checkpoint.get("callbacks", {}).items():
        if key in folders:
            state["dirpath"] = folders[key]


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


def _list_series(saver: Any) -> list[Series]:
    return list_series(saver, saver.dirpath if is_url(saver.dirpath) else os.path.realpath(saver.dirpath))


def _has_resumed_from(trainer: Any, series: Series) -> bool:
    """Whether the script has found one of these files by itself."""
    path = trainer.ckpt_path
    if path is None:
        return False
    return series.has_file(str(path) if is_url(path) else os.path.realpath(path))
