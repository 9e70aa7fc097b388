"""Notices that a checkpoint is saved, and interrupts a save if the drill asks for that."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch

from .files import is_log, is_named_for_tensors, path_of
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
        self._journal, self._guard, self._updates = journal, guard, updates
        self._to_interrupt, self._targets = to_interrupt, targets
        self._due_steps: set[int] = set()
        self._asked: Save | None = None
        """The state that was asked for, until it is written. A thread may do so some steps later."""
        self._written: Save | None = None
        self._draft = ""
        """The last file that was written, if no other file has changed since."""

    def note_state(self, *, of_optimizer: bool = False) -> None:
        """The script has called ``state_dict()``."""
        if step := self._updates.step:
            complete = Save(step=step, has_optimizer=True)
            self._asked = complete if of_optimizer or self._current == complete else Save(step=step)
            if of_optimizer:
                self._updates.surveys.note_save(step)

    def note_load(self) -> None:
        """The script has called ``load_state_dict()``."""
        self._updates.surveys.note_load(self._updates.step)

    def torch_save(self, write: Callable[[], None], value: object, file: Any) -> None:
        """Run ``torch.save()``. An interruption leaves half of the file."""
        with suppress(Exception):  # it may be any object
            if any(isinstance(leaf, (torch.nn.Module, torch.nn.Parameter)) for leaf in leaves(value)):
                self.note_state()
        if path := path_of(file):
            self._guard.check(path, is_save=bool(self._asked))
        write()
        # pickle.dump() saves each tensor into a buffer, while its file waits.
        is_waiting = os.path.isfile(self._draft) and not os.path.getsize(self._draft) and not is_log(self._draft)
        path = path or _path_behind(file) or (self._draft if is_waiting else "")
        if os.path.isfile(path) and self._is_due(path):
            self._interrupt(path, keep=0.5)
        self._note_write(path)

    def safetensors_save(self, file: object) -> None:
        """Call this before safetensors writes. It may do so atomically, so an interruption leaves the file alone."""
        self._guard.check(path := path_of(file), is_save=bool(self._current))
        if self._is_due(path, is_atomic=True):
            self._interrupt(path)
        self._note_write(path)

    def note_thread(self, thread: threading.Thread) -> None:
        """A thread that starts during a save may be the one to complete it."""
        if self._current and not thread.daemon:
            self._journal.write("write", ("", thread.native_id))

    def note_read(self, file: object) -> None:
        """The script reads a file. If it has just written it, a thread may be uploading the checkpoint."""
        if (path := path_of(file)) == self._draft and is_named_for_tensors(path):
            self._journal.write("write", (path, threading.get_native_id()))
        if self._to_interrupt:
            self._targets.note_read(path)

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """The hook for Python's audit events."""
        if event in ("os.remove", "os.mkdir", "os.link", "os.symlink"):
            self._draft = ""
        elif event in ("open", "os.rename"):
            with suppress(OSError, ValueError):  # the script's own call will raise it
                if event == "os.rename":
                    self._rename(path_of(*arguments[::2]), path_of(*arguments[1::2]))
                elif arguments[2] & (os.O_TRUNC | os.O_CREAT):
                    self._open(path_of(arguments[0]), arguments[2])
                elif not arguments[2] & os.O_WRONLY:
                    self.note_read(arguments[0])

    def _rename(self, old: str, new: str) -> None:
        """If the script has only just written what it renames, the kill may as well come during that write."""
        if self._may_interrupt and self._targets.is_hit_by_rename(old, new):
            if is_within(self._draft, old):
                self._interrupt(self._draft, keep=0.5)
            self._interrupt(new)
        self._draft = ""
        self._journal.write("rename", (old, new))

    def _open(self, path: str, flags: int) -> None:
        """An interruption leaves the file as ``open()`` does: empty."""
        if not path or (os.path.exists(path) and not os.path.isfile(path)):
            return
        self._draft = path if flags & os.O_TRUNC else ""
        is_serialized = bool(self._current and not self._asked) and not is_log(path)
        has_tensors = is_serialized or is_named_for_tensors(path)
        if flags & os.O_TRUNC and self._is_due(path, has_tensors=has_tensors):
            self._interrupt(path, keep=0)
        if flags & os.O_TRUNC and has_tensors:
            self._note_write(path)

    @property
    def _current(self) -> Save | None:
        """The save that is under way."""
        return self._asked or (self._written if self._written and self._written.step == self._updates.step else None)

    def _note_write(self, path: str) -> None:
        if self._asked or (path and (self._current or not is_log(path))):
            self._draft = path or self._draft
            self._journal.write("write", (path, threading.get_native_id()))
        if save := self._asked:
            if save.has_optimizer and "best" in os.path.basename(path):  # an export; the checkpoint may follow
                save = Save(step=save.step)
            else:
                self._asked, self._written = None, save
            self._journal.write("save", save)
            self._updates.surveys.note_save(save.step)

    @property
    def _may_interrupt(self) -> bool:
        return bool(self._to_interrupt and self._updates.step >= self._to_interrupt.step)

    def _is_due(self, path: str, *, has_tensors: bool = True, is_atomic: bool = False) -> bool:
        """Without targets, or after a save that has missed them, the kill hits the first tensors of a checkpoint."""
        if not (self._to_interrupt and self._may_interrupt):
            return False
        save, is_export = self._current, self._to_interrupt.has_optimizer and "best" in os.path.basename(path)
        if has_tensors and not is_export and save and save.has_optimizer >= self._to_interrupt.has_optimizer:
            self._due_steps.add(save.step)
            if len(self._due_steps) > 1 or not self._targets.pending:
                return True
        return self._targets.is_hit(path, tears_tensors=has_tensors and not is_atomic)

    def _interrupt(self, path: str, *, keep: float | None = None) -> None:
        """Cut the file to this share of its size, and hold the writer."""
        if keep is not None:
            with open(path, "ab") as file:
                file.truncate(int(keep * file.tell()))
        step = (self._current or self._updates).step
        self._journal.write("interruption", Interruption(step=step, path=path, is_damaged=keep is not None))
        self._journal.await_kill()


def _path_behind(file: Any) -> str:
    """Return the path of an open file; empty for a buffer."""
    with suppress(AttributeError, OSError, ValueError):
        return os.readlink(f"/proc/self/fd/{file.fileno()}")
    return ""
