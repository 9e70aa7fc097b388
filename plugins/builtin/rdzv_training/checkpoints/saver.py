"""Decides when a training loop saves, and leads all ranks through a save. A function writes the files.

A save has three parts:

1. Rank 0 chooses a new name, and broadcasts it.
2. Each rank writes its part, syncs or uploads it, and adds its mark. That needs no other rank. With the last mark, the
   checkpoint counts, even if the job dies at that moment.
3. The ranks wait for each other. Rank 0 then deletes older checkpoints, in the background.
"""

from __future__ import annotations

import logging
import os
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from time import monotonic, sleep
from typing import Any, BinaryIO, Literal

from rdzv_launcher.for_training import TrainingRefused, allow_transfer, has_launcher, make_log_visible, worker_api
from rdzv_training.checkpoints import checks, saved_work
from rdzv_training.checkpoints.background import Background
from rdzv_training.checkpoints.keeper import Keeper
from rdzv_training.checkpoints.layout import Name
from rdzv_training.checkpoints.ranks import Ranks, Vote
from rdzv_training.checkpoints.storage import open_storage
from rdzv_training.folders import claim

logger = logging.getLogger("rdzv_core.worker")

_POLL_SECONDS = 0.5
"""The time between two looks for the uploads of other ranks."""

type Write = Callable[[Path], object]
"""Writes a rank's files into a folder. It returns a future if it goes on in the background."""

WITHDRAWN = object()
"""With this result of its future, a save never becomes complete, and is due again."""

_NEVER_MILLISECONDS = 2**30
"""Stands for the duration of a withdrawn save."""


class Saver:
    """What ``Checkpoints`` does with any kind of state. That class documents the arguments and the common methods."""

    def __init__(
        self,
        folder: str | os.PathLike[str],
        *,
        every: int | timedelta | None,
        keep: int | None,
        keep_every: int | None,
        pause: float,
        notice_every: int,
    ) -> None:
        make_log_visible()
        checks.check_storage(folder, keep, keep_every)
        checks.check_timing(every, pause, notice_every)
        began_at = monotonic()

        self._storage = open_storage(folder)
        self._root = self._storage.root
        self._every = every
        self._keep_every = keep_every
        self._pause = pause
        self._notice_every = notice_every

        self.ranks = Ranks()
        self._storage.require_shared(self.ranks)
        self._keeper = Keeper(self._storage, keep) if self.ranks.rank == 0 else None
        """Finds, begins and deletes checkpoints in the folder. Only rank 0 has one."""
        self._latest = self._broadcast_name(self._keeper.latest if self._keeper else None)

        self._step = self._latest_step
        self._reported_step = self._step
        """Of the last call of :meth:`report`."""
        self._has_made_step = False
        self._has_begun_training = False
        self._release_folder: Callable[[], object] | None = None
        """Only rank 0 has it, from the first step or save until :meth:`finish`."""
        self._prompt = claim.Prompt()

        self._background = Background()
        if self._storage.is_remote:
            self._background.wait_at_exit()
        self._running_save: Name | None = None
        """A save that some rank may still be writing."""
        self._only_uploads = False
        """The function has finished that save on all ranks. In a folder, it would be complete."""
        self._is_withdrawn = False
        """This rank has not marked that save."""
        self._has_unsaved_step = False
        self._due = Vote.IDLE
        """Why the ranks have agreed to save, until they do."""
        self._milestone_step: int | None = None
        """The first save from this step on is never deleted. None once that save is complete."""
        # When the last save began, when this rank had written its part, and when all ranks had.
        self._save_began_at = self._marked_at = self._save_ended_at = monotonic()

        if self._latest:
            self._storage.prepare_resume(self._latest)
        if self._latest and self._keeper:
            seconds = monotonic() - began_at
            logger.info("Resuming after step %d from %s (found in %.1f s).", self._step, self.latest_url, seconds)
        elif self._keeper:
            logger.info("There is no checkpoint in %s. %s.", self._root, _describe_interval(every))
            saved_work.finish(self._root)  # if this process has saved here, it has deleted that, as a sweep does

    @property
    def latest(self) -> Path | None:
        """The latest checkpoint, or its local copy."""
        name = self._await_latest()
        if name is None:
            return None
        if self._storage.is_remote:
            allow_transfer(self._pause)
        return self._storage.fetch(name)

    @property
    def latest_url(self) -> str | None:
        """The URL of :attr:`latest`, or its path in a folder. Reading this property downloads nothing."""
        name = self._await_latest()
        return None if name is None else str(self._root / str(name))

    @property
    def step(self) -> int:
        """The number of steps that are done."""
        return self._step

    @property
    def is_save_due(self) -> bool:
        """Whether the ranks have agreed on a save that they have not yet made."""
        return self._due >= Vote.SAVE_IS_DUE

    @property
    def is_notice_due(self) -> bool:
        """Whether that save is for a notice, so that the worker stops after it."""
        return self._due is Vote.NOTICE

    def after_step(self, step: int, write: Write, work: float) -> None:
        """Count a step, save at once if that is due, and report the step."""
        self.count(step)
        if self.is_save_due:
            self.save_due(write, work)
        else:
            self.report(work)

    def count(self, step: int) -> None:
        """Record that so many steps are done, and agree with all ranks on whether a save is due."""
        self._advance(step, at_least=max(self._step, self._reported_step + 1))
        self._ensure_training()
        self._has_unsaved_step = True  # even after save(step), because the state may have changed since
        if not self._has_made_step:
            self._after_first_step()
        self._background.raise_if_failed()

        if self._is_milestone_due():
            self._milestone_step = self._step
        if self._is_vote_due():
            self._vote()

    def report(self, work: float) -> None:
        """Report the step to the launcher. That also ends the pause, which would hide a hang in the next step."""
        self._reported_step = self._step
        worker_api().progress(self._step, work=work)

    def save_due(self, write: Write, work: float) -> None:
        """Make the save that is due. After one for a notice, sleep until the launcher stops the worker."""
        has_notice = self.is_notice_due
        self._save(write, wait=has_notice)
        self.report(work)
        if has_notice:
            worker_api().saved(wait=True)

    def save(self, step: int, write: Write) -> None:
        """Save now, and wait until that checkpoint is the latest."""
        self._advance(step, at_least=self._step)
        self._ensure_training()
        self._save(write, wait=True)
        worker_api().progress()  # ends the pause

    def note_change(self) -> None:
        """The state has changed without a step, so :meth:`finish` must save it."""
        self._ensure_training()
        self._has_unsaved_step = True

    def allow_pause(self) -> None:
        """Allow as much time until the next step as for a save. ``hang_timeout`` still applies."""
        allow_transfer(self._pause)

    def finish(self, write: Write) -> None:
        """Save the last step unless it is saved already, and wait for all background work."""
        self._announce_pause()
        self.ranks.require_same_step(self._step)
        if self._has_unsaved_step:
            self._save(write, wait=True)
        self.end_running_save()

        self._announce_pause()
        self._background.wait()
        if self._release_folder:
            self._release_folder()
            self._release_folder = None
            saved_work.finish(self._root)
        self.ranks.barrier()  # the other ranks wait for rank 0's clean-up here, within their pause
        worker_api().progress()  # ends the pause

    # --- single files of the latest checkpoint

    def fetch_file(self, file_name: str) -> Path:
        """Return a path from which this rank can read that file. This is no collective."""
        assert self._latest is not None
        allow_transfer(self._pause)
        return self._storage.fetch_file(self._latest, file_name)

    def is_latest_complete(self) -> bool:
        """Look again, because another job may have deleted it."""
        return self._latest is not None and self._storage.is_complete(self._latest)

    # --- what the script keeps beside the checkpoints

    def copy_latest(self, subfolder: str) -> None:
        """Copy the latest checkpoint into a subfolder."""
        checks.check_own_name(subfolder)
        self.end_running_save()
        if self._latest is None:
            raise ValueError("There is no checkpoint to copy yet. Call save() first.")

        self._announce_pause()
        if self._keeper:
            self._storage.copy(self._latest, subfolder)
        self.ranks.barrier()  # the other ranks wait here, within their pause

    def open(self, name: str, mode: Literal["rb", "wb"]) -> AbstractContextManager[BinaryIO]:
        """Open a file beside the checkpoints."""
        checks.check_own_name(name)
        if mode not in ("rb", "wb"):
            raise ValueError(f"'mode' must be 'rb' or 'wb', not {mode!r}.")

        allow_transfer(self._pause)
        return self._storage.read_file(name) if mode == "rb" else self._storage.write_file(name)

    # --- whether to train

    def _ensure_training(self) -> None:
        """On rank 0, claim the folder before anything is saved or deleted. An evaluation never gets here."""
        if self._keeper is None:
            return
        if self._release_folder:
            if not self._prompt.has_returned():
                return
            self._release_folder()  # a notebook goes on after an exception, which has ended the claim
            self._refuse_later_save()

        # The script may also go on after finish().
        self._prompt = claim.Prompt()
        has_waited = self._storage.claim() if self._has_begun_training else self._begin_training(self._keeper)
        self._release_folder = weakref.finalize(self, self._storage.release)  # a script may omit finish()

        if has_waited:
            claim.require_newest(self._root, loaded_step=self._latest_step, newest_step=self._find_newest_step())

    @property
    def _latest_step(self) -> int:
        return self._latest.step if self._latest else 0

    def _find_newest_step(self) -> int | None:
        """Look again for the newest complete checkpoint, which another job may have saved."""
        _, newest = self._storage.scan()
        return None if newest is None else newest.step

    def _refuse_later_save(self) -> None:
        """Raise if another job has gone on from our checkpoints. Our next saves could replace its result."""
        newest_step = self._find_newest_step()
        if newest_step is not None and newest_step > self._step:
            raise TrainingRefused(
                f"Another job has saved step {newest_step} in {self._root} since this training was interrupted. To go "
                "on from there, create Checkpoints again, and load its latest checkpoint."
            )

    def _begin_training(self, keeper: Keeper) -> bool:
        """Claim the folder, and return whether that took a wait. Raise if this training would lose saved work.

        The other ranks wait in ``require_same_step()`` meanwhile.
        """
        try:
            saved_work.begin(self._root, self._latest_step, reported_step=self._step)
            keeper.refuse_unsafe_mount()
            has_waited = self._storage.claim()
        except TrainingRefused:
            # Our launcher stops the other ranks itself. Their errors would only hide this one, which has the cause.
            if not has_launcher():
                with suppress(RuntimeError):  # they may have given up already
                    self.ranks.report_refusal()
            raise
        self._has_begun_training = True
        return has_waited

    # --- when to save

    def _advance(self, step: int, *, at_least: int) -> None:
        if step != int(step):
            raise ValueError(f"The step must be a whole number, not {step}.")
        if step < at_least:
            how_to_go_back = f" To go back or to start over, first move the later checkpoints out of {self._root}."
            raise ValueError(
                f"Step {step} cannot follow step {self._step}. Pass the number of steps that the whole job has done, "
                f"counted from 1.{how_to_go_back if self._latest else ''}"
            )
        self._step = int(step)

    def _after_first_step(self) -> None:
        """Do what is due once: check that all ranks are at the same step, and let rank 0 begin to clean up."""
        self._has_made_step = True
        self.ranks.require_same_step(self._step)
        if self._notice_every:
            worker_api().notice()  # asking once tells the launcher that this worker saves at a notice

        # The last round may have been stopped during its clean-up. The next save may have no time for that work.
        if self._keeper and not self._background.is_busy():
            self._background.start(partial(self._keeper.clean_up, self._reported_step))

    def _is_vote_due(self) -> bool:
        """Only steps decide this, so all ranks get the same answer without a collective."""
        if self._is_milestone_due() or (isinstance(self._every, int) and self._has_interval_passed()):
            return True
        return self._notice_every > 0 and self._has_reached_multiple(self._notice_every)

    def _is_milestone_due(self) -> bool:
        return self._keep_every is not None and self._has_reached_multiple(self._keep_every)

    def _has_interval_passed(self) -> bool:
        """Whether the steps or the time in ``every`` have passed, so that a regular save is due."""
        if self._every is None:
            return False
        if isinstance(self._every, int):
            return self._has_reached_multiple(self._every)

        interval = self._every.total_seconds()
        if self._running_save is None:
            return monotonic() >= self._save_ended_at + interval

        # A background save still runs. If it hangs, that must not silently end all saving. So count the interval from
        # the end of its time limit, `pause`. The next save then waits for it, and the launcher sees a hang.
        return monotonic() >= self._save_began_at + self._pause + interval

    def _has_reached_multiple(self, number: int) -> bool:
        """A script may skip steps, so this step need not be the multiple itself."""
        return self._step // number > self._reported_step // number

    def _vote(self) -> None:
        """Agree with all ranks on whether a save is due.

        They must agree, because they may first see a notice in different steps, and their clocks differ.
        """
        vote = self.ranks.vote(self._own_vote())
        if vote >= Vote.SAVE_IS_DUE:
            self._due = max(self._due, vote)
        elif vote is Vote.IDLE:  # no rank works in the background any more
            self.end_running_save()

    def _own_vote(self) -> Vote:
        if self._notice_every and worker_api().notice() is not None:
            return Vote.NOTICE
        if self._is_milestone_due() or self._has_interval_passed():
            return Vote.SAVE_IS_DUE
        return Vote.BUSY if self._background.is_busy() else Vote.IDLE

    # --- the three parts of a save

    def _save(self, write: Write, *, wait: bool) -> None:
        """Let the function write a checkpoint into a new folder, and record when this rank's part is done.

        If the function saves in the background, or an upload follows, wait for the end of the save only with ``wait``.
        """
        self.end_running_save()  # one save at a time

        self._announce_pause()
        self.ranks.require_same_step(self._step)
        self._save_began_at = monotonic()
        name, folder = self._create_folder()
        self._is_withdrawn = False
        if self._keeper and self._is_milestone(name):
            self._storage.mark_milestone(name)

        # If the function raises, do not tell the other ranks: they may be inside a collective of the script's own.
        with self._explaining_failed_write():
            writing = checks.as_future(write(folder))

        if writing is not None or self._storage.is_remote:
            self._background.start(partial(self._mark_after, writing, folder))
        else:
            self._mark(folder)
        self._running_save = name
        self._due = Vote.IDLE
        self._has_unsaved_step = False

        is_any_writing = self.ranks.is_true_on_any(writing is not None)
        self._only_uploads = self._storage.is_remote and not is_any_writing
        is_in_background = is_any_writing or self._only_uploads
        if wait or not is_in_background:
            self.end_running_save()

    def _is_milestone(self, name: Name) -> bool:
        return self._milestone_step is not None and name.step >= self._milestone_step

    def _create_folder(self) -> tuple[Name, Path]:
        """Return the name of a new save, and the folder for this rank's part. Rank 0 chooses the name."""
        self._background.wait()  # for rank 0's clean-up
        proposal = self._keeper.begin_save(self._step) if self._keeper else Name(0, 0)
        name = Name(*self.ranks.broadcast(*proposal))
        folder = self._storage.begin_part(name)

        # Nobody writes before that is done. Otherwise a late rank could create the folder for the marks again while
        # another job deletes this save's files, and the save could still become complete.
        self.ranks.barrier()
        return name, folder

    def _mark(self, folder: Path) -> None:
        self._storage.end_part(folder, self.ranks)
        self._marked_at = monotonic()

    def _mark_after(self, writing: Future[Any] | None, folder: Path) -> None:
        result: object = writing
        with self._explaining_failed_write():
            while isinstance(result, Future):  # the script's thread may only start the save
                result = result.result()
        checks.reject_failure(result)
        self._is_withdrawn = result is WITHDRAWN
        if not self._is_withdrawn:
            self._mark(folder)

    @contextmanager
    def _explaining_failed_write(self) -> Iterator[None]:
        try:
            yield
        except BaseException:  # torch's CheckpointException is no Exception
            self._storage.explain_failed_write()
            raise

    def end_running_save(self) -> None:
        """If a save is running, wait until all ranks have written their parts, and make it the latest checkpoint.

        Rank 0 checks that it is complete. It then syncs it and deletes obsolete checkpoints, in the background.
        """
        name = self._running_save
        if name is None:
            return

        self._announce_pause()
        self._background.wait()
        own_milliseconds = round(1000 * (self._marked_at - self._save_began_at))
        if self._is_withdrawn:
            own_milliseconds = _NEVER_MILLISECONDS
        milliseconds = self.ranks.highest(own_milliseconds)  # also a barrier: now all marks exist

        if milliseconds == _NEVER_MILLISECONDS:
            self._running_save = None
            self._due = max(self._due, Vote.SAVE_IS_DUE)
            return

        if self._is_milestone(name):
            self._milestone_step = None
        if self._keeper:
            self._keeper.accept(name)
            saved_work.note(self._root, name.step)
            logger.info("Saved step %d to %s in %.1f s.", name.step, self._root / str(name), milliseconds / 1000)
            self._background.start(partial(self._keeper.after_save, name))
        self._latest = name
        self._running_save = None
        self._only_uploads = False
        self._save_ended_at = monotonic()
        self._storage.drop_other_download(name)

    def _await_latest(self) -> Name | None:
        """Return the checkpoint that would be the latest in a folder, once it is uploaded. This is no collective."""
        name = self._running_save
        if name is None or not self._only_uploads:
            return self._latest

        allow_transfer(self._pause)
        self._background.wait()
        deadline = monotonic() + self._pause
        while not self._storage.is_complete(name):
            if monotonic() > deadline:
                raise TimeoutError(f"{self._root / str(name)} is still empty or incomplete after {self._pause:g} s.")
            sleep(_POLL_SECONDS)
        return name

    def _announce_pause(self) -> None:
        worker_api().progress(pause=self._pause)

    def _broadcast_name(self, name: Name | None) -> Name | None:
        exists, step, time = self.ranks.broadcast(name is not None, *(name or Name(0, 0)))
        return Name(step, time) if exists else None


def _describe_interval(every: int | timedelta | None) -> str:
    """The log shows it, because ``timedelta(10)`` is ten days."""
    if every is None:
        return "Regular saves are off"
    if isinstance(every, int):
        return "A save is due every step" if every == 1 else f"A save is due every {every} steps"
    return f"A save is due every {every}"
