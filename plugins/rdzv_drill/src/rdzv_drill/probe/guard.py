"""Stops the job before it overwrites or deletes a checkpoint that existed before this run of ``rdzv drill``."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

from .files import is_checkpoint, is_copy_for_bucket, is_named_for_tensors, path_of
from .journal import Journal


class Guard:
    """Protects the checkpoints that were last changed before a time, in nanoseconds. It needs no torch."""

    def __init__(self, journal: Journal, protects_before_ns: int) -> None:
        self._journal = journal
        self._protects_before_ns = protects_before_ns
        self._project = os.getcwd()

    def check(self, path: str, *, is_save: bool = False) -> None:
        """If this file is a protected checkpoint, tell the drill and block until the job is killed.

        Call this before the file is overwritten or deleted. ``is_save`` says that a save replaces it: an old file that
        is not empty then counts as a checkpoint, whatever its name.
        """
        with suppress(OSError, ValueError):  # no such file, so nothing is lost
            changed_at = min(os.stat(path).st_mtime_ns, os.lstat(path).st_mtime_ns)  # of a link, or of its target
            if changed_at >= self._protects_before_ns:
                return
            if is_copy_for_bucket(path):
                return
            is_replaced_by_save = is_save and os.path.getsize(path) > 0
            if is_replaced_by_save or is_checkpoint(path, self._protects_before_ns, self._project):
                self._stop_job(path)

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Check each file that an audit event is about to destroy. The job stops here if that is an old checkpoint."""
        if event == "open":
            self._check_open(arguments[0], flags=arguments[2])  # the arguments are file, mode and flags
        elif event == "os.truncate":
            self.check(path_of(arguments[0]))
        elif event == "os.remove":  # the arguments are the path and its dir_fd, as for shutil.rmtree
            self.check(path_of(*arguments))
        elif event == "os.rename":  # it destroys the target. The arguments are both paths and their dir_fds
            _, target, _, target_folder = arguments
            self.check(path_of(target, target_folder))
        elif event == "shutil.rmtree":
            self._check_tree(path_of(*arguments))
        elif event == "rdzv_core.bucket.destroy":  # from our Checkpoints, with a URL
            url, written_at = arguments
            if written_at * 1e9 < self._protects_before_ns:
                self._stop_job(url)

    def _stop_job(self, place: str) -> None:
        self._journal.write("guarded", place)
        self._journal.await_kill()

    def _check_open(self, file: object, flags: int) -> None:
        if not flags & (os.O_WRONLY | os.O_RDWR):
            return
        path = path_of(file)
        # To append to a text destroys nothing, even in a checkpoint's folder.
        if not flags & os.O_APPEND or is_named_for_tensors(path):
            self.check(path)

    def _check_tree(self, top: str) -> None:
        """Check all files and links before the first one goes."""
        for folder, subfolders, files in os.walk(top):
            links = [name for name in subfolders if os.path.islink(os.path.join(folder, name))]
            for name in files + links:
                self.check(os.path.join(folder, name))
