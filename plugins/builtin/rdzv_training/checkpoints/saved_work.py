"""What a job has saved, so that a restart which finds none of it is refused.

Rank 0 reports its saves to its launcher. The launcher carries them into the next round, and the history carries them to
a spare. A new job knows nothing, so it may begin at any step.
"""

from __future__ import annotations

import os
import socket
import time
import zlib
from dataclasses import replace
from pathlib import Path

from rdzv_core.api import SavedWork
from rdzv_launcher.for_training import SavesMemory, TrainingRefused, find_saves, hide_start_time
from rdzv_training.buckets.objects import BucketPath

_POLL_SECONDS = 0.005

_trainings: dict[str, tuple[SavesMemory, int]] = {}
"""The memory and the checksum for each folder in which this process has begun a training, by absolute and real path."""


def begin(folder: Path | BucketPath, step: int, *, reported_step: int = 0) -> None:
    """On rank 0: a training begins after this step in this folder. Without our launcher, this does nothing.

    ``reported_step`` is the script's own count, which is higher if it has loaded a checkpoint from another folder.

    Raises:
        TrainingRefused: That would throw away all saves of this job.
    """
    memory = find_saves()
    if memory is None:
        return

    # Links are not resolved, because one path may lead to another disk on each host.
    path, real_path = _list_names(folder)
    checksum = zlib.crc32(os.fsencode(path))
    host = _name_host(memory.address)
    start = SavedWork(
        folder_checksum=checksum,
        pattern_checksum=zlib.crc32(os.fsencode(_find_pattern(folder, memory.directory))),
        first_step=int(step),
        step=int(step),
        host=host,
    )

    # Only the first training of a round is a restart. A later one is the script's own choice, such as a second phase.
    known = memory.read_current()
    if known is None:
        known = _await_earlier(memory) if start.step == 0 else memory.read_earlier()
        if known is not None and loses_all_saves(known, start, reported_step):
            raise TrainingRefused(_explain_loss(known, start, path))

    for name in (path, real_path):  # a trainer may save under another name of its folder
        _trainings[name] = memory, checksum
    memory.write_current(_continue_from(known, start))


def note(folder: Path | BucketPath, step: int) -> None:
    """On rank 0: the save of this step is complete. Any thread may call this.

    A save counts only in the folder of the last :func:`begin`, because a restart resumes from there.
    """
    current = _find_current(folder)
    if current is None:
        return
    memory, known = current

    # A trainer may write several files for one step.
    count = known.save_count if step == known.step else known.save_count + 1
    host = _name_host(memory.address)
    saved = replace(known, step=int(step), save_count=count, saved_at=time.time(), host=host, has_finished=False)
    memory.write_current(saved)


def finish(folder: Path | BucketPath) -> None:
    """On rank 0: the training in this folder has ended without an error."""
    if current := _find_current(folder):
        memory, known = current
        memory.write_current(replace(known, has_finished=True))


def _find_current(folder: Path | BucketPath) -> tuple[SavesMemory, SavedWork] | None:
    """Return the memory and its content, if the last :func:`begin` was for this folder."""
    if not _trainings:  # as without our launcher
        return None
    path, real_path = _list_names(folder)
    training = _trainings.get(path) or _trainings.get(real_path)
    if training is None:
        return None

    memory, checksum = training
    known = memory.read_current()
    if known is None or known.folder_checksum != checksum:
        return None
    return memory, known


def loses_all_saves(known: SavedWork, start: SavedWork, reported_step: int) -> bool:
    """Whether a restart at ``start`` has none of the progress that its job is ``known`` to have saved."""
    if not _means_same_folder(known, start):
        return False  # another phase of the script has its own steps

    if start.folder_checksum != known.folder_checksum and reported_step >= known.step:
        return False  # each start has a new folder, and the script loads from the one before

    if known.has_finished:
        return False  # a sweep may delete the checkpoints of one trial, and begin the next in the same folder

    has_saved_progress = known.step > known.first_step
    if not has_saved_progress:
        return False

    # It may go back to any save of its own, as when the last one is damaged, or was renamed after a bad training loss.
    if start.step > known.first_step:
        return False

    # The same may befall the first save of a requeued job, which then resumes from the checkpoint of the job before.
    falls_back_by_one_save = start.step > 0 and start.step == known.first_step and known.save_count == 1
    return not falls_back_by_one_save


def _means_same_folder(known: SavedWork, start: SavedWork) -> bool:
    """Whether both have one folder, or folders that differ only by a time, or by the launchers' directories."""
    return start.folder_checksum == known.folder_checksum or start.pattern_checksum == known.pattern_checksum


def _explain_loss(known: SavedWork, start: SavedWork, path: str) -> str:
    if start.folder_checksum == known.folder_checksum:
        cause = (
            f"This job has saved step {known.step} in {path} on {known.host}, but would begin after step "
            f"{start.step} on {start.host}. All nodes and spares must share that folder, and the script must resume "
            "from it."
        )
    else:
        cause = (
            f"This job has saved step {known.step} on {known.host}, but would begin after step {start.step} on "
            f"{start.host} in another folder, {path}. Give the script an absolute path without the time of its start."
        )
    return (
        f"{cause} To go back on purpose, start the job again. If the script leaves a training of Checkpoints on "
        "purpose, it must call finish()."
    )


def _continue_from(known: SavedWork | None, start: SavedWork) -> SavedWork:
    """Return what the job has saved once the training has begun at ``start``."""
    if known is None or known.folder_checksum != start.folder_checksum:
        return start
    if start.step == known.step:  # keep when and where that step was saved
        return replace(known, pattern_checksum=start.pattern_checksum, has_finished=False)
    return replace(start, first_step=min(start.step, known.first_step), save_count=known.save_count)


def _list_names(folder: Path | BucketPath) -> tuple[str, str]:
    """Return the absolute and the real path. A URL is the same in each working directory."""
    if isinstance(folder, BucketPath):
        return folder.url, folder.url
    return os.path.abspath(folder), os.path.realpath(folder)


def _find_pattern(folder: Path | BucketPath, launchers_directory: str) -> str:
    """Return what stays of a folder's name in another start, even at another time or in another working directory."""
    name = folder.url if isinstance(folder, BucketPath) else os.path.relpath(folder, launchers_directory or os.sep)
    return hide_start_time(name, time.time())


def _await_earlier(memory: SavesMemory) -> SavedWork | None:
    """Wait a moment if the launcher still reads the history. A warm worker can be faster than the backend."""
    while time.monotonic() < memory.awaited_until:
        time.sleep(_POLL_SECONDS)
    return memory.read_earlier()


def _name_host(address: str) -> str:
    """Return this host's name, and the address by which the launchers' logs name it."""
    name = socket.gethostname()
    return name if address in ("", name) else f"{name} ({address})"
