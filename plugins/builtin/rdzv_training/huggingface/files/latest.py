"""Finds the folder from which Transformers resumes. An empty file, the mark, shows that a folder is complete."""

from __future__ import annotations

import json
import logging
import os
import re
from functools import cache
from pathlib import Path
from typing import Any

from rdzv_training.folders import lookups
from rdzv_training.folders.home_folder import choose_folder
from rdzv_training.folders.mounts import Mount, refuse_url_as_path
from rdzv_training.huggingface.files.flaws import (
    SENTINEL,
    STATE,
    WHOLE_FILE,
    Choice,
    Contents,
    choose,
    find_missing_shard,
)
from rdzv_training.huggingface.files.marks import (
    START_FILE,
    checkpoint_of,
    is_first_save,
    list_names,
)
from rdzv_training.trainers.file_formats import is_cut_short
from rdzv_training.trainers.shared_folder import list_folder, local_folder, refresh_listing

logger = logging.getLogger("rdzv_core.worker")

_CHECKPOINT_NAME = re.compile(r"checkpoint-(0|[1-9][0-9]*)")
_TENSOR_FILE = re.compile(r".*\.(safetensors|pt|pth)|(pytorch_model|adapter_model|optimizer).*\.bin")


def latest_checkpoint(folder: str | os.PathLike[str]) -> str | None:
    """Return the complete checkpoint with the highest step, for ``resume_from_checkpoint``; None if there is none.

    It also takes checkpoints that were saved without ``AtomicCheckpoints``, and warns of each one that it skips.

    Any program may call it while a job trains. It creates a missing folder. On a FUSE mount, it also makes one probe:
    it briefly creates an empty folder, to check that the listing is fresh.

    Args:
        folder: The trainer's ``output_dir``.
    """
    mount = refresh_listing(local_folder(folder))
    refuse_url_as_path(folder)
    path = choose_folder(folder, lambda candidate: choose_in(candidate, mount).step)

    choice = choose_in(path, mount)
    for step, flaw in choice.flaws.items():
        logger.warning("Not resuming from %s, because %s.", checkpoint_of(path, step), flaw)
    if choice.step is None:
        return None

    checkpoint = checkpoint_of(path, choice.step)
    for name in choice.cut_files:
        logger.warning(
            "%s is cut short, but the previous save is gone. If the resume fails, delete that file.", checkpoint / name
        )
    return str(checkpoint)


def choose_in(folder: Path, mount: Mount) -> Choice:
    """Return the checkpoint of this folder to resume from, and the reasons for skipping any later ones.

    If any is skipped, look again until two looks agree, because a running job may be changing the folder.
    """
    entries = list_folder(folder)
    while True:
        choice = _choose_among(entries, folder, mount)
        if not choice.flaws:
            return choice

        # A live job deletes a checkpoint when it has saved the next, so a single pass can miss both.
        # See "Reading beside a live job" in docs/internals/checkpoints.md.
        steps_before = _find_steps(entries)
        entries = list_folder(folder)
        if _find_steps(entries) == steps_before and choice == _choose_among(entries, folder, mount):
            return choice


def is_damaged(checkpoint: Path) -> bool:
    """Whether this folder is visibly neither an export nor a whole save. Most killed saves are, so few pile up."""
    names = list_names(checkpoint)
    has_draft = any(name.startswith(".tmp") for name in names)  # safetensors renames it when it is whole
    if not names or has_draft or SENTINEL in names or find_missing_shard(names):
        return True
    if STATE in names:
        return bool(_read_contents(checkpoint, names).cut_files)
    return any(_is_cut_or_gone(checkpoint / name) for name in names if _TENSOR_FILE.fullmatch(name))


def _find_steps(entries: list[Path]) -> list[int]:
    """Return the steps of all checkpoints, with or without a mark, in ascending order."""
    steps = []
    for path in entries:
        match = _CHECKPOINT_NAME.fullmatch(path.name)
        if match:
            steps.append(int(match[1]))
    return sorted(steps)


def _choose_among(entries: list[Path], folder: Path, mount: Mount) -> Choice:
    """Choose the checkpoint among these entries of the folder, in one pass that lists each at most once."""

    @cache
    def names_in(step: int) -> frozenset[str]:
        checkpoint = checkpoint_of(folder, step)
        names = list_names(checkpoint)

        # A FUSE mount may still show the listing that this node made to sync the files, when the mark was not there
        # yet. So ask for the mark by its name too.
        if mount.is_fuse and WHOLE_FILE not in names and lookups.exists(checkpoint / WHOLE_FILE):
            return names | {WHOLE_FILE}
        return names

    def contents_of(step: int) -> Contents:
        return _read_contents(checkpoint_of(folder, step), names_in(step))

    steps = _find_steps(entries)
    is_start_marked = folder / START_FILE in entries
    if is_start_marked and len(steps) == 1:
        return choose(steps, names_in, contents_of, is_first_save=is_first_save(folder, steps[0]))
    return choose(steps, names_in, contents_of)


def _read_contents(checkpoint: Path, names: frozenset[str]) -> Contents:
    """Read which files of a checkpoint are truncated, which step is the best, and how often the trainer saves."""
    try:
        state = json.loads((checkpoint / STATE).read_bytes())
    except FileNotFoundError, ValueError:
        return Contents(cut_files=(STATE,))

    tensor_files = filter(_TENSOR_FILE.fullmatch, sorted(names))
    cut_files = tuple(name for name in tensor_files if _is_cut_or_gone(checkpoint / name))
    if not isinstance(state, dict):
        return Contents(cut_files=cut_files)
    return Contents(cut_files=cut_files, best_step=_best_step(state), least_interval=_least_interval(state))


def _is_cut_or_gone(path: Path) -> bool:
    try:
        return is_cut_short(path)
    except FileNotFoundError:
        return True
    except IsADirectoryError:
        return False


def _best_step(state: dict[str, Any]) -> int | None:
    best = Path(str(state.get("best_model_checkpoint")))
    match = _CHECKPOINT_NAME.fullmatch(best.name)
    return int(match[1]) if match else None


def _least_interval(state: dict[str, Any]) -> float:
    """Return the steps between two regular saves, as estimated from ``trainer_state.json``; 0 if unknown.

    That file does not say whether the trainer saves every ``save_steps`` or every epoch. So take the shorter of the
    two, but prefer one that divides the saved step. If both do, and an earlier best checkpoint does not show saves by
    epochs, take ``save_steps``. Going back to the best costs at most that, but an unfinished save may change the model,
    or fail to load.
    """
    try:
        step = state["global_step"]
        save_steps = state["save_steps"]
        epoch_steps = round(step / state["epoch"])
        intervals = [save_steps, epoch_steps]
        best_step = _best_step(state) or step
        is_best_earlier = best_step < step

        # The last step is saved whatever the interval, so test the best checkpoint's step instead, if that is earlier.
        # Otherwise test 0, which each interval divides.
        tested_step = step
        if step == state.get("max_steps"):
            tested_step = best_step if is_best_earlier else 0

        fitting = [interval for interval in intervals if tested_step % interval == 0]
        is_best_saved_by_epoch = best_step % epoch_steps == 0 and best_step % save_steps != 0
        if is_best_earlier and save_steps in fitting and not is_best_saved_by_epoch:
            return float(save_steps)
        return float(min(fitting or intervals))  # none fits a save at a notice
    except ArithmeticError, KeyError, TypeError, ValueError:  # a subclass of the trainer has written the state
        return 0.0
