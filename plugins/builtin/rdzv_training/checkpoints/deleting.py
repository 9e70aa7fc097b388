"""Decides which checkpoints are obsolete, and deletes them. No other module of this package deletes a user's data.

The marks go first, and an error ends the deletion. So half a checkpoint never looks complete.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any

from rdzv_training.buckets import transfers
from rdzv_training.buckets.objects import BucketPath
from rdzv_training.checkpoints import layout
from rdzv_training.checkpoints.layout import RANKS_DONE, Name


def choose_obsolete(
    *,
    complete: Collection[Name],
    incomplete: Collection[Name],
    latest: Name | None,
    step: int,
    keep: int | None,
    can_block_marks: bool,
) -> list[Name]:
    """Return what a job deletes, oldest first. None of its own saves may be running.

    Args:
        complete: The complete checkpoints that the job has found at its start, or has saved itself.
        incomplete: The other folders of that kind.
        latest: The checkpoint that the job has last saved, or has resumed from.
        step: The number of steps that the job has done.
        keep: How many complete checkpoints stay. None keeps all.
        can_block_marks: Whether the storage can keep a frozen rank from adding its mark later. A bucket cannot.
    """
    # An incomplete folder beyond the job's step stays, because somebody may still be copying a checkpoint into it.
    obsolete = [name for name in incomplete if name.step <= step]

    if latest is not None and keep is None:
        # A killed save is deleted before the next save. So an incomplete folder before `latest` is a copy too.
        obsolete = [name for name in obsolete if name > latest]

    kept: list[Name] = []
    if latest is not None and keep is not None:
        # A checkpoint beyond `latest` was completed by someone else. It is not deleted, and it replaces no other.
        replaceable = _most_valuable_first([name for name in complete if name <= latest])
        kept = replaceable[:keep]
        obsolete += replaceable[keep:]

    if not can_block_marks:
        # A late mark can make a half-deleted save look complete. By then, it must be older than all that is kept.
        has_enough_steps = len({name.step for name in kept}) == keep
        replaced = {name for name in incomplete if has_enough_steps and name < min(kept)}
        obsolete = [name for name in obsolete if name in complete or name in replaced]

    # A folder without a time in its name was written by the FSDP2 recipe of earlier releases, and is never deleted.
    return sorted(name for name in obsolete if not name.is_from_old_recipe)


def _most_valuable_first(names: list[Name]) -> list[Name]:
    """Newest first. But to go back, an earlier step is worth more than an earlier save of the same step."""
    last_save_of_step = {name.step: name for name in sorted(names)}
    last_saves = set(last_save_of_step.values())
    return sorted(last_saves, reverse=True) + sorted(set(names) - last_saves, reverse=True)


def delete_in_bucket(root: BucketPath, name: Name) -> None:
    """Delete an obsolete checkpoint, or a killed save."""
    folder = root / str(name)
    objects = list_objects(folder)
    if objects:
        _delete_objects(folder, objects)

    # A prefix vanishes with its last object. But with a hierarchical namespace, each start would look into the folder.
    has_outlasted_objects = not objects or bool(_list_entries(folder))
    if has_outlasted_objects:
        _remove_empty_folders(folder)


def list_objects(folder: BucketPath) -> list[BucketPath]:
    """Return all objects below a prefix, which may be gone."""
    with suppress(FileNotFoundError):
        return list(folder.walk())
    return []


def _list_entries(folder: BucketPath) -> list[BucketPath]:
    with suppress(FileNotFoundError):
        return folder.scan()
    return []


def _delete_objects(folder: BucketPath, objects: list[BucketPath]) -> None:
    marks = [path for path in objects if layout.is_mark(path.relative_to(folder))]

    # A deletion in bulk hides refusals. So the first object goes alone, and it is a mark if there is one.
    first = (marks or objects)[0]
    first.unlink()

    others = [path for path in objects if path is not first]
    try:
        folder.unlink_all(others)
    except OSError:  # some S3 servers demand the header Content-MD5 for it, which botocore does not send
        transfers.delete(others, folder)


def _remove_empty_folders(folder: BucketPath) -> None:
    entries = _list_entries(folder)
    if any(entry.name and entry.is_file() for entry in entries):  # the next clean-up deletes that object
        return

    for entry in entries:
        if entry.is_dir():
            _remove_empty_folders(entry)
    with suppress(OSError):  # that may need a further right
        folder.remove_empty_folder()


def delete_complete(root: Path, name: Name) -> None:
    """Delete a checkpoint that a newer one has replaced."""
    folder = root / str(name)
    if not folder.is_symlink():  # the target of a link belongs to another run
        _remove(folder / RANKS_DONE)
    _remove(folder)


def delete_incomplete(root: Path, name: Name) -> None:
    """Delete the folder of a save that was killed. If the save turns out to be still running, leave it.

    Its job may only be slow. If that job completed the save, it would delete its older checkpoints. So first keep its
    ranks from adding their marks (the files that say "this rank is done"), and only then delete files.
    """
    folder = root / str(name)
    if folder.is_symlink():
        _remove(folder)
        return

    try:
        with suppress(FileNotFoundError):  # a save or a deletion was killed while the folder had no marks
            _cancel_save(root, name)

        # Without the folder for the marks, no rank can add its mark. But a save that only begins creates that folder.
        entries = os.listdir(folder)
        if RANKS_DONE not in entries:
            for entry in entries:
                _remove(folder / entry)
            folder.rmdir()
    except OSError as error:
        is_gone = error.errno == errno.ENOENT
        is_alive = error.errno in (errno.EEXIST, errno.ENOTEMPTY)  # a rank has just added a file
        if not is_gone and not is_alive:
            raise


def _cancel_save(root: Path, name: Name) -> None:
    """Keep an unfinished save from ever becoming complete. If it is complete by now, do nothing.

    A save is complete when each rank has added its mark, an empty file. So occupy the name of a missing mark with a
    folder, which blocks that rank, and then remove the folder of all marks.
    """
    marks_folder = root / str(name) / RANKS_DONE
    if marks_folder.is_symlink():
        marks_folder.unlink()
        return

    marks = layout.list_marks(marks_folder.parent)
    if not marks:
        _remove_unless_marked(marks_folder)
        return

    missing_mark = layout.first_missing_mark(marks)
    if missing_mark is not None:
        _block(marks_folder / missing_mark)
    elif layout.is_complete(root, name):
        return

    # No rank writes its mark twice. So once a mark is gone, the block may go too.
    _remove(marks_folder / min(marks))
    _remove(marks_folder)


def _block(mark: Path) -> None:
    """Take the name of a mark with a folder. Either this raises ``FileExistsError``, or the mark's rank does."""
    try:
        mark.mkdir(exist_ok=True)  # an earlier deletion may have been killed
    except OSError as error:
        if error.errno not in (errno.EDQUOT, errno.ENOSPC):  # a full disk must not prevent the clean-up
            raise


def _remove_unless_marked(marks_folder: Path) -> None:
    """Remove a folder that had no mark. If one has arrived since, this raises ``OSError``."""
    entries = set(os.listdir(marks_folder))  # such as the block of a killed deletion
    if not layout.list_marks(marks_folder.parent):
        for entry in entries:
            _remove(marks_folder / entry)
    marks_folder.rmdir()


def _remove(path: Path) -> None:
    """Remove a file, a link or a whole folder."""
    if path.is_symlink() or not path.is_dir():
        path.unlink(missing_ok=True)
    else:
        shutil.rmtree(path, onerror=_raise_unless_gone)


def _raise_unless_gone(function: object, _path: str, exception_info: Any) -> None:
    """Handle an error of ``shutil.rmtree``: raise it, unless the path is gone or the mount removes no folders.

    Another job may delete the same folder. And in a bucket, a folder vanishes with its last file.
    """
    _, error, _ = exception_info
    if isinstance(error, FileNotFoundError):
        return

    # A mount may delete files, but not folders. The files must go all the same, and the next clean-up reports the rest.
    # A folder that a user has protected gives EACCES instead.
    if function is os.rmdir and error.errno == errno.EPERM:
        return
    raise error
