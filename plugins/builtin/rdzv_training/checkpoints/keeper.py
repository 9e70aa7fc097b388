"""Rank 0's work in the folder or bucket: it finds the newest checkpoint, starts the next one, and cleans up.

A job deletes only what it has found at its start, or has saved itself. So a replaced rank 0 that wakes up cannot
delete what its successor has saved.
"""

from __future__ import annotations

import logging
import secrets
from collections import deque
from collections.abc import Iterable
from pathlib import Path
from time import time_ns

from rdzv_training.buckets.objects import BucketPath
from rdzv_training.checkpoints import deleting, layout
from rdzv_training.checkpoints.layout import Name
from rdzv_training.checkpoints.storage import Storage

logger = logging.getLogger("rdzv_core.worker")


class Keeper:
    """Creating it deletes nothing. Only one thread may use it at a time."""

    def __init__(self, storage: Storage, keep: int | None) -> None:
        self._storage = storage
        self._root = storage.root
        self._keep = keep

        names, self.latest = storage.scan()
        self._known = set(names)
        """What this job has found at its start, or has saved itself."""
        self._kept_for_ever: set[Name] = set()
        """Milestones, and without a limit all complete checkpoints. It would be slow to check them all at each save."""
        self._forbidden: deque[Name] = deque()
        """What this job was not allowed to delete. It would be slow to try them all at each save."""
        self._emptied: set[Name] = set()
        """Folders without objects, which a bucket may list for ever. It would be slow to check them at each save."""
        self._synced: Name | None = None
        self._has_warned_of_forbidden = False
        self._has_warned_of_other_job = False

        for name in names:
            if self.latest is None or name > self.latest:
                self._warn_of_incomplete(name)

    def refuse_unsafe_mount(self) -> None:
        """Raise if this mount could lose all checkpoints in a clean-up."""
        if self._keep is not None:
            self._storage.refuse_unsafe_deletions()

    def begin_save(self, step: int) -> Name:
        """Return a name that no other save has had. In a folder, also make room, and create the subfolder."""
        if isinstance(self._root, Path):
            name = _choose_name(step, layout.list_names(self._root))
            self.clean_up(step)  # first, because a killed save may have filled the quota
            (self._root / str(name)).mkdir()
        else:
            name = _choose_name(step, self._known)  # a listing would stall the training
        self._known.add(name)
        return name

    def accept(self, name: Name) -> None:
        """Take a save as the latest, now that all ranks have finished it."""
        if not self._storage.is_complete(name):
            raise RuntimeError(
                f"{self._root / str(name)} is empty or incomplete after its save. The function 'write' must save into "
                "the folder that it gets, and must return the future of a background save."
            )
        self.latest = name

    def after_save(self, name: Name) -> None:
        """Sync the new checkpoint, and delete what it replaces."""
        self._sync(name)
        self.clean_up(name.step)
        self._warn_of_other_job()

    def clean_up(self, step: int) -> None:
        """Delete old checkpoints and killed saves. No save of this job may be running."""
        if self._storage.is_remote and self._keep is None:  # nothing is obsolete there, and each look costs a request
            return

        # Folders that we were not allowed to delete are skipped below. Take one off that list each time, so that it is
        # tried again: the user may have granted the permission since.
        if self._forbidden:
            self._forbidden.popleft()

        names = self._known.intersection(layout.list_names(self._root))
        names = names.difference(self._kept_for_ever, self._forbidden, self._emptied)
        complete = {name for name in sorted(names) if layout.is_complete(self._root, name)}
        if self._keep is None:
            self._kept_for_ever |= complete

        obsolete = deleting.choose_obsolete(
            complete=complete,
            incomplete=names - complete,
            latest=self.latest,
            step=step,
            keep=self._keep,
            can_block_marks=not self._storage.is_remote,
        )
        milestones = {name for name in obsolete if name in complete and layout.is_milestone(self._root, name)}
        self._kept_for_ever |= milestones
        obsolete = [name for name in obsolete if name not in milestones]
        if complete.intersection(obsolete):
            self._sync(max(complete))  # the job that saved it may have been stopped before its sync

        for name in obsolete:
            self._delete(name, is_complete=name in complete)

    def _delete(self, name: Name, *, is_complete: bool) -> None:
        folder = self._root / str(name)
        try:
            if not is_complete and isinstance(folder, BucketPath) and not deleting.list_objects(folder):
                self._emptied.add(name)
            self._storage.delete(name, is_complete=is_complete)
        except PermissionError as error:
            self._forbidden.append(name)
            if not self._has_warned_of_forbidden:
                self._has_warned_of_forbidden = True
                text = "Cannot delete %s. Allow that, or pass keep=None. Further refusals are not logged: %s"
                logger.warning(text, folder, error)
        except OSError as error:  # on NFS, a reader of the old checkpoint is enough
            logger.warning("Cannot delete %s. The next save tries again: %s", folder, error)

    def _sync(self, name: Name) -> None:
        if name != self._synced:
            self._storage.sync(name)
            self._synced = name

    def _warn_of_incomplete(self, name: Name) -> None:
        if name.is_from_old_recipe:
            text = "Ignoring %s, which has neither a time in its name nor the file .metadata."
        else:
            text = (
                f"Ignoring %s, whose save or copy is incomplete: "
                f"it needs a file for each rank in {layout.RANKS_DONE}/. "
                "Unless you rename it, it is deleted after the job has reached its step."
            )
        logger.warning(text, self._root / str(name))

    def _warn_of_other_job(self) -> None:
        if self._has_warned_of_other_job:
            return

        # A replaced worker may leave an incomplete folder, which does no harm.
        unknown = [name for name in layout.list_names(self._root) if name not in self._known]
        if any(layout.is_complete(self._root, name) for name in unknown):
            self._has_warned_of_other_job = True
            logger.warning("Another job saves in %s. A restart resumes from the highest step of either.", self._root)


def _choose_name(step: int, taken: Iterable[Name]) -> Name:
    """Return a name that sorts after the other saves of this step."""
    time = time_ns() // 1000
    last_time = max((name.time for name in taken if name.step == step), default=0)
    if time <= last_time:
        # This host's clock is behind, but the new save must sort last. Chance keeps two such hosts apart.
        time = last_time + 1 + secrets.randbelow(1_000_000)
    return Name(step, time)
