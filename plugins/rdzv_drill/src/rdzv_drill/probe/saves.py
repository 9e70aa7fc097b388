"""Notices that a checkpoint is saved, and interrupts a save if the drill asks for that."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch

from .files import is_log, is_named_for_tensors, path_of
from .fingerprints import leaves
from .guard import Guard
from .journal import Journal
from .records import Interruption, Save
from .updates import Updates


class Saves:
    """A save has two signs: the script asks for a state, and it writes tensors. Either alone is common.

    Args:
        to_interrupt: The earliest save to interrupt. If it has the optimizer, files before that state are written.
    """

    def __init__(self, journal: Journal, guard: Guard, updates: Updates, to_interrupt: Save | None) -> None:
        self._journal, self._guard, self._updates = journal, guard, updates
        self._to_interrupt = to_interrupt
        self._asked: Save | None = None
        """The state that was asked for, until it is written. A thread may do so some steps later."""
        self._written: Save | None = None
        self._opened: tuple[int, str] = (0, "")
        """The step and the path of the last file that was opened for writing."""
        self._overwritten = ""
        """The last file that had content when it was opened."""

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
            self._note_content(path)
        write()
        path = path or _path_behind(file) or self._empty_file()
        if os.path.isfile(path) and self._is_due():
            os.truncate(path, os.path.getsize(path) // 2)
            self._interrupt(path)
        self._note_write(path)

    def safetensors_save(self, file: object) -> None:
        """Call this before safetensors writes. It may do so atomically, so an interruption leaves the file alone."""
        self._guard.check(path := path_of(file), is_save=bool(self._current))
        if self._is_due():
            self._interrupt(path, is_damaged=False)
        self._note_write(path)

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """The hook for Python's audit events."""
        if event == "os.rename" and self._updates.step:
            self._journal.write("rename", (path_of(*arguments[::2]), path_of(*arguments[1::2])))
        elif event == "open" and arguments[2] & os.O_TRUNC and (path := path_of(arguments[0])) and not is_log(path):
            with suppress(OSError):  # the script's own call will raise it
                self._open(path)

    def _open(self, path: str) -> None:
        """An interruption leaves the file as ``open()`` does: empty."""
        if os.path.exists(path) and not os.path.isfile(path):
            return
        self._opened = self._updates.step, path
        self._note_content(path)
        is_serialized = self._current and not self._asked
        if is_serialized or is_named_for_tensors(path):
            if self._is_due():
                with open(path, "ab") as file:
                    file.truncate(0)
                self._interrupt(path)
            self._note_write(path)

    @property
    def _current(self) -> Save | None:
        """The save that is under way."""
        return self._asked or (self._written if self._written and self._written.step == self._updates.step else None)

    def _note_content(self, path: str) -> None:
        if os.path.isfile(path) and os.path.getsize(path):
            self._overwritten = path

    def _empty_file(self) -> str:
        """``pickle.dump()`` saves each tensor into a buffer. Return the file that waits for it, if there is one."""
        step, path = self._opened
        return path if step == self._updates.step and os.path.isfile(path) and not os.path.getsize(path) else ""

    def _note_write(self, path: str) -> None:
        if path and (self._current or not is_log(path)):
            self._journal.write("overwrite" if path == self._overwritten else "write", path)
        if save := self._asked:
            self._asked, self._written = None, save
            self._journal.write("save", save)
            self._updates.surveys.note_save(save.step)

    def _is_due(self) -> bool:
        save, earliest = self._current, self._to_interrupt
        return bool(save and earliest and save.step >= earliest.step and save.has_optimizer >= earliest.has_optimizer)

    def _interrupt(self, path: str, *, is_damaged: bool = True) -> None:
        step = (self._current or self._updates).step
        record = Interruption(step=step, path=path, is_damaged=is_damaged, is_in_place=path == self._overwritten)
        self._journal.write("interruption", record)
        self._journal.await_kill()


def _path_behind(file: Any) -> str:
    """Return the path of an open file; empty for a buffer."""
    with suppress(AttributeError, OSError, ValueError):
        return os.readlink(f"/proc/self/fd/{file.fileno()}")
    return ""
