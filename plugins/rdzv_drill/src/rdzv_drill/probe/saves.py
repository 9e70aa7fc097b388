"""Notices that a checkpoint is saved, and interrupts a save if the drill asks for that."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch

from .files import is_log, is_named_as_export, is_named_for_tensors, path_of
from .fingerprints import leaves
from .guard import Guard
from .journal import Journal
from .records import Interruption, Save
from .targets import Targets, is_within
from .updates import Updates


class Saves:
    """A save has two signs: the script asks for a state, and it writes tensors. Either alone is common.

    Args:
        to_interrupt: The earliest save to interrupt.
    """

    def __init__(self, journal: Journal, guard: Guard, updates: Updates, to_interrupt: Save | None, targets: Targets):
        """``guard`` protects old checkpoints, ``updates`` counts steps, and ``targets`` picks the file for a kill."""
        self._journal = journal
        self._guard = guard
        self._updates = updates
        self._to_interrupt = to_interrupt
        self._targets = targets
        self._interruptible_steps: set[int] = set()
        """The steps of the saves that could have been interrupted."""
        self._pending_save: Save | None = None
        """The save whose ``state_dict()`` was called, until it is written. A thread may write it some steps later."""
        self._last_settled_save: Save | None = None
        """The last save. More files of it may follow in the same step."""
        self._last_file = ""
        """The last file that was written, if no other file has changed since."""

    def note_state(self, *, of_optimizer: bool = False) -> None:
        """Note that the script has called ``state_dict()``, which may begin a save.

        It is the ``_pending_save`` until tensors are written. For an optimizer's state, also have all tensors listed
        in the next steps.
        """
        step = self._updates.step
        if not step:  # before the training, there is nothing to resume from
            return

        # A save stays a full one if the script asks for the model after the optimizer.
        has_optimizer = of_optimizer or self._current_save == Save(step=step, has_optimizer=True)
        self._pending_save = Save(step=step, has_optimizer=has_optimizer)
        if of_optimizer:
            self._updates.tensor_surveys.note_save(step)

    def note_load(self) -> None:
        """The script has called ``load_state_dict()``."""
        self._updates.tensor_surveys.note_load(self._updates.step)

    def torch_save(self, write: Callable[[], None], value: object, file: Any) -> None:
        """Run ``torch.save(value, file)`` by calling ``write``, and note the write as a possible save.

        First stop the job if it would overwrite a checkpoint that is older than the drill. If this save is to be
        interrupted, cut the written file to half its size, and wait for the kill.
        """
        with suppress(Exception):  # the value may be any object, and to look into it may fail
            # A script may save a whole model, without a call of state_dict().
            if any(isinstance(leaf, (torch.nn.Module, torch.nn.Parameter)) for leaf in leaves(value)):
                self.note_state()

        path = path_of(file)
        if path:
            self._guard.check(path, is_save=bool(self._pending_save))
        write()

        # ``file`` may also be an open file, or a buffer whose bytes are about to go into a file.
        path = path or _path_behind(file) or self._file_awaiting_data()
        if os.path.isfile(path) and self._should_interrupt(path):
            self._interrupt_and_await_kill(path, keep=0.5)
        self._note_write(path)

    def safetensors_save(self, file: object) -> None:
        """Call this before safetensors writes. It may do so atomically, so an interruption leaves the file alone."""
        path = path_of(file)
        self._guard.check(path, is_save=bool(self._current_save))
        if self._should_interrupt(path, is_atomic=True):
            self._interrupt_and_await_kill(path)
        self._note_write(path)

    def note_thread(self, thread: threading.Thread) -> None:
        """A thread that starts during a save may be the one to complete it."""
        if self._current_save and not thread.daemon:
            self._journal.write("write", ("", thread.native_id))

    def note_read(self, file: object) -> None:
        """The script reads a file. If it has just written it, a thread may be uploading the checkpoint."""
        path = path_of(file)
        if path == self._last_file and is_named_for_tensors(path):
            self._journal.write("write", (path, threading.get_native_id()))
        if self._to_interrupt:
            self._targets.note_read(path)

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """The hook for Python's audit events."""
        if event in ("os.remove", "os.mkdir", "os.link", "os.symlink"):
            self._last_file = ""  # another file changes, so the last write is no longer the latest change
        elif event == "os.rename":
            with suppress(OSError, ValueError):  # for a bad path, the script's own call will raise the error
                old, new, old_folder, new_folder = arguments
                self._before_rename(path_of(old, old_folder), path_of(new, new_folder))
        elif event == "open":
            with suppress(OSError, ValueError):
                file, _, flags = arguments
                empties_or_creates = flags & (os.O_TRUNC | os.O_CREAT)
                if empties_or_creates:
                    self._before_write(path_of(file), truncates=bool(flags & os.O_TRUNC))
                elif not flags & os.O_WRONLY:  # the file is opened for reading
                    self.note_read(file)
        elif event.startswith("rdzv_core.bucket."):  # our Checkpoints begins or ends an upload, or destroys an object
            self._journal.write(event.removeprefix("rdzv_core."), arguments[0])

    def _file_awaiting_data(self) -> str:
        """Return the file that is open and still empty, if any. ``pickle.dump()`` saves tensors into a buffer first."""
        is_waiting = (
            os.path.isfile(self._last_file) and not os.path.getsize(self._last_file) and not is_log(self._last_file)
        )
        return self._last_file if is_waiting else ""

    def _before_rename(self, old: str, new: str) -> None:
        """Record a rename that is about to happen, or stop the job here if this save is to be interrupted.

        An interruption never returns. If the script has just written what it renames, the interruption cuts that file
        in half.
        """
        if self._may_interrupt and self._targets.should_kill_before_rename(old, new):
            # If the script has only just written what it renames, the kill may as well come during that write.
            if is_within(self._last_file, old):
                self._interrupt_and_await_kill(self._last_file, keep=0.5)
            self._interrupt_and_await_kill(new)
        self._last_file = ""
        self._journal.write("rename", (old, new))

    def _before_write(self, path: str, *, truncates: bool) -> None:
        """Note that the script is about to open a file for writing, which may be part of a save.

        If that save is to be interrupted here, empty the file, as ``open()`` would, and wait for the kill.
        """
        if not path or (os.path.exists(path) and not os.path.isfile(path)):  # a descriptor, a device or a pipe
            return
        if not truncates:  # this is no part of a save, which would write the file from its beginning
            self._last_file = ""
            return
        self._last_file = path

        # If this step has already serialized its state, perhaps into a buffer, any file but a log may get those bytes.
        is_serialized = self._current_save is not None and self._pending_save is None
        may_get_serialized_state = is_serialized and not is_log(path)
        has_tensors = may_get_serialized_state or is_named_for_tensors(path)
        if self._should_interrupt(path, has_tensors=has_tensors):
            self._interrupt_and_await_kill(path, keep=0)
        if has_tensors:
            self._note_write(path)

    @property
    def _current_save(self) -> Save | None:
        """The save that is under way."""
        if asked := self._pending_save:
            return asked
        if self._last_settled_save and self._last_settled_save.step == self._updates.step:
            return self._last_settled_save
        return None

    def _may_be_part_of_checkpoint(self, path: str) -> bool:
        if self._pending_save:  # after state_dict(), any write of tensors may be
            return True
        if not path:  # a buffer
            return False
        return bool(self._current_save) or not is_log(path)  # a file with the name of a log counts only during a save

    def _note_write(self, path: str) -> None:
        """Report a write of tensors that may be part of a checkpoint. It is a save if ``state_dict()`` came before.

        The path is empty for a buffer. An export is a save that no resume reads, such as ``best.pt``.
        """
        if self._may_be_part_of_checkpoint(path):
            self._last_file = path or self._last_file
            self._journal.write("write", (path, threading.get_native_id()))

        save = self._pending_save
        if not save:  # without a call of state_dict(), these tensors are no checkpoint
            return
        if save.has_optimizer and is_named_as_export(path):
            # Report an export as a save without the optimizer, and keep waiting: the real checkpoint may follow.
            save = Save(step=save.step)
        else:
            self._pending_save = None
            self._last_settled_save = save
        self._journal.write("save", save)
        self._updates.tensor_surveys.note_save(save.step)

    @property
    def _may_interrupt(self) -> bool:
        return bool(self._to_interrupt and self._updates.step >= self._to_interrupt.step)

    def _should_interrupt(self, path: str, *, has_tensors: bool = True, is_atomic: bool = False) -> bool:
        """Note that the script writes this file, and return whether to kill the job during that write.

        The kill should come where the save replaces targets, the files from which this process has resumed. That
        shows whether the save is atomic.
        """
        if not self._may_interrupt:
            return False

        # Usually the targets choose the file, below. But there may be none, or an earlier save may have passed without
        # touching them. Then kill the job at the first tensors of a checkpoint.
        save = self._current_save
        if has_tensors and save and self._is_wanted(save, path):
            self._interruptible_steps.add(save.step)
            has_missed_a_save = len(self._interruptible_steps) > 1  # the set has an earlier save besides this one
            if has_missed_a_save or not self._targets.pending:
                return True

        overwrites_tensors_in_place = has_tensors and not is_atomic
        # should_kill_at() also strikes this file off the pending targets.
        return self._targets.should_kill_at(path, tears_tensors=overwrites_tensors_in_place)

    def _is_wanted(self, save: Save, path: str) -> bool:
        """If the job's checkpoints have the optimizer's state, any other save is only an export."""
        if self._to_interrupt and self._to_interrupt.has_optimizer:
            return save.has_optimizer and not is_named_as_export(path)
        return True

    def _interrupt_and_await_kill(self, path: str, *, keep: float | None = None) -> None:
        """Cut the file to the share ``keep`` of its size, if that is given, and tell the drill. This never returns."""
        if keep is not None:
            with open(path, "ab") as file:
                file.truncate(int(keep * file.tell()))
        save = self._current_save
        step = save.step if save else self._updates.step
        self._journal.write("interruption", Interruption(step=step, path=path, is_damaged=keep is not None))
        self._journal.await_kill()


def _path_behind(file: Any) -> str:
    """Return the path of an open file; empty for a buffer."""
    with suppress(AttributeError, OSError, ValueError):
        return os.readlink(f"/proc/self/fd/{file.fileno()}")
    return ""
