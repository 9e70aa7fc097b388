"""Notices that a checkpoint is saved, and interrupts a save if the drill asks for that.

The *targets* are the files that this process has read to resume. An *export* is a save that no resume reads, such as
``best.pt``. The *guard* stops the job before it destroys a checkpoint that is older than the drill.
"""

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
        self._journal = journal
        self._guard = guard
        self._updates = updates
        self._to_interrupt = to_interrupt
        self._targets = targets
        self._due_steps: set[int] = set()
        """The steps of the saves that could have been interrupted."""
        self._asked: Save | None = None
        """The state that was asked for, until it is written. A thread may do so some steps later."""
        self._written: Save | None = None
        """The last save. More files of it may follow in the same step."""
        self._last_file = ""
        """The last file that was written, if no other file has changed since."""

    def note_state(self, *, of_optimizer: bool = False) -> None:
        """The script has called ``state_dict()``."""
        step = self._updates.step
        if not step:  # before the training, there is nothing to resume from
            return

        # A save stays a full one if the script asks for the model after the optimizer.
        has_optimizer = of_optimizer or self._current == Save(step=step, has_optimizer=True)
        self._asked = Save(step=step, has_optimizer=has_optimizer)
        if of_optimizer:
            self._updates.surveys.note_save(step)

    def note_load(self) -> None:
        """The script has called ``load_state_dict()``."""
        self._updates.surveys.note_load(self._updates.step)

    def torch_save(self, write: Callable[[], None], value: object, file: Any) -> None:
        """Run ``torch.save()``. An interruption leaves half of the file."""
        with suppress(Exception):  # it may be any object
            # A script may save a whole model, without a call of state_dict().
            if any(isinstance(leaf, (torch.nn.Module, torch.nn.Parameter)) for leaf in leaves(value)):
                self.note_state()

        path = path_of(file)
        if path:
            self._guard.check(path, is_save=bool(self._asked))
        write()

        path = path or _path_behind(file) or self._file_awaiting_data()
        if os.path.isfile(path) and self._is_due(path):
            self._interrupt(path, keep=0.5)
        self._note_write(path)

    def safetensors_save(self, file: object) -> None:
        """Call this before safetensors writes. It may do so atomically, so an interruption leaves the file alone."""
        path = path_of(file)
        self._guard.check(path, is_save=bool(self._current))
        if self._is_due(path, is_atomic=True):
            self._interrupt(path)
        self._note_write(path)

    def note_thread(self, thread: threading.Thread) -> None:
        """A thread that starts during a save may be the one to complete it."""
        if self._current and not thread.daemon:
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
            self._last_file = ""
        elif event == "os.rename":
            with suppress(OSError, ValueError):  # the script's own call will raise it
                old, new, old_folder, new_folder = arguments
                self._before_rename(path_of(old, old_folder), path_of(new, new_folder))
        elif event == "open":
            with suppress(OSError, ValueError):
                file, _, flags = arguments
                if flags & (os.O_TRUNC | os.O_CREAT):
                    self._before_write(path_of(file), truncates=bool(flags & os.O_TRUNC))
                elif not flags & os.O_WRONLY:
                    self.note_read(file)

    def _file_awaiting_data(self) -> str:
        """Return the file that is open and still empty, if any. ``pickle.dump()`` saves tensors into a buffer first."""
        is_waiting = (
            os.path.isfile(self._last_file) and not os.path.getsize(self._last_file) and not is_log(self._last_file)
        )
        return self._last_file if is_waiting else ""

    def _before_rename(self, old: str, new: str) -> None:
        if self._may_interrupt and self._targets.is_hit_by_rename(old, new):
            # If the script has only just written what it renames, the kill may as well come during that write.
            if is_within(self._last_file, old):
                self._interrupt(self._last_file, keep=0.5)
            self._interrupt(new)
        self._last_file = ""
        self._journal.write("rename", (old, new))

    def _before_write(self, path: str, *, truncates: bool) -> None:
        """The script opens a file to write it. An interruption leaves the file as ``open()`` does: empty."""
        if not path or (os.path.exists(path) and not os.path.isfile(path)):  # a descriptor, a device or a pipe
            return
        if not truncates:  # a save writes its files anew
            self._last_file = ""
            return
        self._last_file = path

        # If the state was saved into a buffer in this step, a file of any name may get it.
        is_serialized = self._current is not None and self._asked is None
        has_tensors = (is_serialized and not is_log(path)) or is_named_for_tensors(path)
        if self._is_due(path, has_tensors=has_tensors):
            self._interrupt(path, keep=0)
        if has_tensors:
            self._note_write(path)

    @property
    def _current(self) -> Save | None:
        """The save that is under way."""
        if asked := self._asked:
            return asked
        if self._written and self._written.step == self._updates.step:
            return self._written
        return None

    def _note_write(self, path: str) -> None:
        """The script writes tensors. The path is empty for a buffer."""
        # Outside a save, neither a buffer nor a log can be part of a checkpoint.
        if self._asked or (path and (self._current or not is_log(path))):
            self._last_file = path or self._last_file
            self._journal.write("write", (path, threading.get_native_id()))

        save = self._asked
        if not save:  # tensors alone are no save
            return
        if save.has_optimizer and is_named_as_export(path):  # the checkpoint may follow, so the state stays asked for
            save = Save(step=save.step)
        else:
            self._asked = None
            self._written = save
        self._journal.write("save", save)
        self._updates.surveys.note_save(save.step)

    @property
    def _may_interrupt(self) -> bool:
        return bool(self._to_interrupt and self._updates.step >= self._to_interrupt.step)

    def _is_due(self, path: str, *, has_tensors: bool = True, is_atomic: bool = False) -> bool:
        """Whether to kill the job while it writes this file."""
        if not self._may_interrupt:
            return False

        # Without targets, or after a save that has missed them, the kill hits the first tensors of a checkpoint.
        save = self._current
        if has_tensors and save and self._is_wanted(save, path):
            self._due_steps.add(save.step)
            has_missed_a_save = len(self._due_steps) > 1
            if has_missed_a_save or not self._targets.pending:
                return True

        return self._targets.is_hit(path, tears_tensors=has_tensors and not is_atomic)

    def _is_wanted(self, save: Save, path: str) -> bool:
        """If the job's checkpoints have the optimizer's state, any other save is only an export."""
        if self._to_interrupt and self._to_interrupt.has_optimizer:
            return save.has_optimizer and not is_named_as_export(path)
        return True

    def _interrupt(self, path: str, *, keep: float | None = None) -> None:
        """Cut the file to this share of its size, and hold the writer."""
        if keep is not None:
            with open(path, "ab") as file:
                file.truncate(int(keep * file.tell()))
        save = self._current
        step = save.step if save else self._updates.step
        self._journal.write("interruption", Interruption(step=step, path=path, is_damaged=keep is not None))
        self._journal.await_kill()


def _path_behind(file: Any) -> str:
    """Return the path of an open file; empty for a buffer."""
    with suppress(AttributeError, OSError, ValueError):
        return os.readlink(f"/proc/self/fd/{file.fileno()}")
    return ""
