"""Checks what a script passes to ``Checkpoints``: its arguments, its folder, and the result of its function."""

from __future__ import annotations

import logging
import os
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from subprocess import CompletedProcess
from time import time_ns
from typing import Any

from rdzv_training.buckets.objects import BucketPath, is_url
from rdzv_training.checkpoints.layout import RANKS_DONE, Place, parse_name
from rdzv_training.checkpoints.ranks import Ranks
from rdzv_training.folders.home_folder import expand_home
from rdzv_training.folders.mounts import PROBE, Mount, create_folder, refuse_url_as_path

logger = logging.getLogger("rdzv_core.worker")

_FIRST_RANK_REPORT = 2
"""A rank that misses the test file reports its number plus this, as ranks of 0.1.27 do. Each other rank reports 0."""


def as_future(result: object) -> Future[Any] | None:
    """Return the future of a background save, or None if the script's function has finished its save."""
    if isinstance(result, Future):
        return result
    if type(result).__name__ == "AsyncSaveResponse":  # from dcp.async_save(), with a stager that copies in a thread
        response: Any = result
        response.staging_completion.result()  # or the next step would change the tensors during their copy
        return as_future(response.upload_completion)
    reject_failure(result)

    # A lambda passes on what a blocking call returns: a path, a number of bytes, or a finished program.
    if isinstance(result, os.PathLike | str | int | CompletedProcess | None):
        return None
    if type(result).__name__ == "Metadata":  # from dcp.save()
        return None

    # Anything else may stand for a save that still runs.
    raise TypeError(
        "The function 'write' must return None, or the concurrent.futures.Future of a background save. "
        f"It has returned a {type(result).__name__}."
    )


def reject_failure(result: object) -> None:
    """Raise if the result reports a failed save, which must not replace a good checkpoint."""
    if isinstance(result, CompletedProcess) and result.returncode != 0:
        raise RuntimeError(
            f"The function 'write' ran a program that has exited with {result.returncode}, so its save does not count."
        )
    if result is False:
        raise RuntimeError(
            "The function 'write' has returned False, so its save does not count. Return None if it worked."
        )


def require_shared_folder(root: Path, ranks: Ranks, mount: Mount | None) -> None:
    """Create the folder, and check that all ranks see a file that rank 0 puts there. Only rank 0 passes its mount."""
    create_folder(root, parents=True)  # on every rank, because NFS may remember that it was missing
    [number] = ranks.broadcast(time_ns())
    test_file = root / f"{PROBE}{number}"  # named like a probe, which tests a listing

    has_created_file = mount is not None and _create_test_file(test_file, mount)
    should_exist = ranks.is_true_on_any(has_created_file)
    is_unseen = should_exist and not test_file.exists()
    report = ranks.highest(_FIRST_RANK_REPORT + ranks.rank if is_unseen else 0)
    if has_created_file:
        with suppress(PermissionError):  # a mounted bucket may forbid all deletions, and a tiny file does no harm
            test_file.unlink()

    _raise_if_unseen(root, report)


def require_shared_bucket(root: BucketPath, ranks: Ranks) -> None:
    """Check that all ranks can list an object that rank 0 puts there. Their endpoints or credentials may differ."""
    [number] = ranks.broadcast(time_ns())
    probe = root / f"{PROBE}{number}"  # a prefix of its own is listed in one request, however large the root is
    test_object = probe / "test"

    has_created_object = ranks.rank == 0 and _create_test_object(test_object, root)
    should_exist = ranks.is_true_on_any(has_created_object)
    is_unseen = should_exist and not _can_list(probe)
    report = ranks.highest(_FIRST_RANK_REPORT + ranks.rank if is_unseen else 0)
    if has_created_object:
        with suppress(PermissionError):  # a bucket may forbid all deletions
            test_object.unlink()

    _raise_if_unseen(root, report)


def _create_test_object(test_object: BucketPath, root: BucketPath) -> bool:
    """Return whether that has worked, and warn if not."""
    try:
        test_object.write_bytes(b"")
    except PermissionError as error:  # only warn: an evaluation saves nothing
        logger.warning("Saves to %s may fail. %s", root, error)
        return False

    # This object stays. So an empty listing is always an error, and never means that there is no checkpoint.
    with suppress(PermissionError):  # a bucket may forbid overwriting
        (root / ".keep").write_bytes(b"")
    return True


def _can_list(prefix: BucketPath) -> bool:
    try:
        prefix.scan()
    except FileNotFoundError:
        return False
    return True


def _raise_if_unseen(root: Place, report: int) -> None:
    """This is no refusal, because a late mount or a spare can cure it."""
    if report:
        rank = report - _FIRST_RANK_REPORT
        raise RuntimeError(
            f"Some ranks, such as rank {rank}, do not see rank 0's files in {root}. All nodes must share it."
        )


def _create_test_file(test_file: Path, mount: Mount) -> bool:
    """Create the file that tests whether all ranks share the folder. Return whether that worked, and warn if not.

    There is no fsync, because that can take long, and the launcher has not been told to expect a delay at the start.
    """
    try:
        if not mount.is_fuse:
            test_file.touch(exist_ok=False)
            return True
        _create_tiny_file(test_file)
    except OSError as error:  # only warn: an evaluation saves nothing, and a training may still free some space
        logger.warning("Cannot write in %s, so saves may fail: %s", test_file.parent, error)
        with suppress(OSError):
            test_file.unlink()  # a full mount may have created the file without its content
        return False

    # In a bucket, a folder may vanish with its last file, so leave a file in it. If each save created the folder again
    # instead, that would hide a mount that is gone.
    with suppress(OSError):
        _create_tiny_file(test_file.with_name(".keep"))
    return True


def _create_tiny_file(path: Path) -> None:
    """It has content, because a mount may upload an empty file only after ``close()`` has returned."""
    with path.open("xb") as file:
        file.write(b"\n")


def check_storage(folder: str | os.PathLike[str], keep: object, keep_every: object) -> None:
    """Check the arguments that say where to save, and what to keep."""
    if not is_url(folder):
        _check_path(folder)
    if keep is not None and not _is_count(keep, at_least=1):
        raise ValueError(f"'keep' must be a positive whole number or None, not {keep!r}.")
    if keep_every is not None and not _is_count(keep_every, at_least=1):
        raise ValueError(f"'keep_every' must be a positive number of steps or None, not {keep_every!r}.")


def _check_path(folder: str | os.PathLike[str]) -> None:
    refuse_url_as_path(folder, remedy="Pass the URL as a string.")
    if os.path.isdir(expand_home(folder) / RANKS_DONE):  # Path.is_dir() would raise if the home folder is closed
        raise ValueError(f"{folder} is a single checkpoint. 'folder' must be the folder that contains the checkpoints.")


def check_own_name(name: str) -> None:
    """Check the name of something that the script keeps beside the checkpoints."""
    if not isinstance(name, str) or name in ("", ".", "..") or "/" in name:
        raise ValueError("Pass a plain name without a slash, such as 'best.pt'. It is put beside the checkpoints.")
    if parse_name(name):
        raise ValueError(f"{name} would be taken for a checkpoint. Choose another name.")


def check_timing(every: object, pause: object, notice_every: object) -> None:
    """Check the arguments that say when to save."""
    is_time = isinstance(every, timedelta) and every >= timedelta(0)
    if every is not None and not is_time and not _is_count(every, at_least=1):
        raise ValueError(f"'every' must be a positive number of steps, a timedelta or None, not {every!r}.")
    if not (isinstance(pause, int | float) and pause > 0):
        raise ValueError(f"'pause' must be a positive number of seconds, not {pause!r}.")
    if not _is_count(notice_every, at_least=0):
        raise ValueError(f"'notice_every' must be a number of steps or 0, not {notice_every!r}.")
    if is_time and notice_every == 0:
        raise ValueError(
            "With notice_every=0, the ranks never compare their clocks. Give 'every' as a number of steps."
        )


def _is_count(value: object, *, at_least: int) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= at_least
