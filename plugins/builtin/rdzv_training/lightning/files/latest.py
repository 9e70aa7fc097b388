"""Finds the checkpoint file from which Lightning resumes."""

from __future__ import annotations

import glob
import logging
import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from enum import IntEnum, auto
from pathlib import Path

from rdzv_training.folders.home_folder import find_unexpanded
from rdzv_training.folders.mounts import refuse_url_as_path
from rdzv_training.lightning.files.savers import SUFFIX
from rdzv_training.trainers.file_formats import has_only_weights, is_cut_short, read_step
from rdzv_training.trainers.shared_folder import list_folder, local_folder, refresh_listing

logger = logging.getLogger("rdzv_core.worker")

_LAST_FILE_OF_SHARDS = "meta.pt"


class Kind(IntEnum):
    """What a checkpoint file is good for, from most to least useful. An evaluation needs only the weights."""

    COMPLETE = auto()
    ONLY_WEIGHTS = auto()
    CUT_SHORT = auto()


def latest_checkpoint(folder: str | os.PathLike[str]) -> Path | None:
    """Return the complete ``*.ckpt`` with the highest step, for ``ckpt_path``; None if there is no file.

    It skips a file that has only weights or is cut short, and a link without a target. If that leaves nothing, it
    returns the newest such file: an evaluation can load weights, and ``fit()`` fails instead of starting over.

    Any program may call it while a job trains. It creates a missing folder. On a FUSE mount, it also makes one probe:
    it briefly creates an empty folder, to check that the listing is fresh.
    """
    refresh_listing(local_folder(folder))
    refuse_url_as_path(folder)
    while True:
        checkpoints = _find_checkpoints(folder)
        try:
            latest, cut = choose((path, read_kind(path)) for path in _newest_first(checkpoints))
            break
        except FileNotFoundError:
            # A live job deletes a checkpoint when it has saved the next. Only then does a second look help.
            # See "Reading beside a live job" in docs/internals/checkpoints.md.
            if _find_checkpoints(folder) == checkpoints:
                raise

    for path in cut:
        if path == latest:
            logger.warning("%s is cut short, and there is no complete checkpoint. To start over, delete it.", path)
        else:
            logger.warning("Not resuming from %s, because it is cut short.", path)
    return latest


def find_complete(pattern: str) -> Path | None:
    """Return the latest complete checkpoint that matches a pattern of ``glob``. An unreadable file is no evidence."""
    return _find_complete_among([Path(name) for name in glob.glob(pattern)])


def find_complete_in(folder: Path) -> Path | None:
    """Return the latest complete checkpoint of a folder. Unlike ``glob``, this raises if it cannot list the folder."""
    try:
        names = os.listdir(folder)
    except FileNotFoundError:
        return None
    return _find_complete_among([folder / name for name in names if name.endswith(SUFFIX)])


def _find_complete_among(checkpoints: list[Path]) -> Path | None:
    with suppress(OSError):
        for path in _newest_first(checkpoints):
            if read_kind(path) is Kind.COMPLETE:
                return path
    return None


def pattern_of(folder: str | Path) -> str:
    """Return the pattern for all checkpoints in a folder."""
    return os.path.join(glob.escape(str(folder)), f"*{SUFFIX}")


def step_of(checkpoint: Path) -> int | None:
    """Return the step of a checkpoint; None if it does not show one, or cannot be read."""
    try:
        return read_step(checkpoint / _LAST_FILE_OF_SHARDS if checkpoint.is_dir() else checkpoint)
    except OSError:  # read_kind() raises the error if this file is needed
        return None


def choose(newest_first: Iterable[tuple[Path, Kind]]) -> tuple[Path | None, list[Path]]:
    """Choose the newest complete file; else the newest with only weights; else the newest that is cut short.

    Return that file, and the files to warn of: those that are cut short, and newer than each complete file.
    """
    kinds: dict[Path, Kind] = {}
    for path, kind in newest_first:
        kinds[path] = kind
        if kind is Kind.COMPLETE:  # no older file can be better, so do not open any
            break

    latest = min(kinds, key=kinds.__getitem__, default=None)  # of equal kinds, min() takes the first
    cut = [path for path, kind in kinds.items() if kind is Kind.CUT_SHORT]
    return latest, cut


def read_kind(path: Path) -> Kind:
    """Look into a checkpoint, which is a folder if it is sharded."""
    try:
        if is_cut_short(path):
            return Kind.CUT_SHORT
    except IsADirectoryError:
        return Kind.CUT_SHORT if _are_shards_cut_short(path) else Kind.COMPLETE
    return Kind.ONLY_WEIGHTS if has_only_weights(path) else Kind.COMPLETE


def _are_shards_cut_short(checkpoint: Path) -> bool:
    names = os.listdir(checkpoint)
    if _LAST_FILE_OF_SHARDS in names:
        return is_cut_short(checkpoint / _LAST_FILE_OF_SHARDS)

    # Only the layout of torch's own shards is known. DeepSpeed has another.
    return not names or any(name.endswith((".distcp", ".metadata")) for name in names)


def _find_checkpoints(folder: str | os.PathLike[str]) -> list[Path]:
    """Return the ``*.ckpt`` entries of the folder. If its path begins with ``~``, look under a literal ``~`` too."""
    paths = list_folder(local_folder(folder))

    # For compatibility: release 0.1.23 did not expand "~" when it saved at a notice, while ModelCheckpoint did.
    unexpanded = find_unexpanded(folder)
    if unexpanded is not None:
        paths += list_folder(unexpanded)

    return [path for path in paths if path.suffix == SUFFIX]


def _newest_first(checkpoints: list[Path]) -> list[Path]:
    """Sort by the step, and then by the time, which a copy may have changed.

    A link without a target is an error only if there is nothing else.
    """
    times = {}
    broken_link = None
    for path in checkpoints:
        try:
            times[path] = _written_at(path)
        except FileNotFoundError as error:
            # With save_last="link", Lightning deletes the target before it moves the link.
            if not path.is_symlink():
                raise
            broken_link = error

    if broken_link is not None and not times:
        raise broken_link

    # Files without a step, such as damaged ones, keep their places in the order of the times.
    by_time = sorted(times, key=times.__getitem__, reverse=True)
    steps = {path: step for path in by_time if (step := step_of(path)) is not None}
    by_step = iter(sorted(steps, key=steps.__getitem__, reverse=True))
    return [next(by_step) if path in steps else path for path in by_time]


def _written_at(checkpoint: Path) -> float:
    status = checkpoint.stat()
    if stat.S_ISDIR(status.st_mode):
        # The folder's own time would make an old checkpoint the newest, as soon as Lightning begins to delete it.
        with suppress(FileNotFoundError):
            return (checkpoint / _LAST_FILE_OF_SHARDS).stat().st_mtime
    return status.st_mtime
