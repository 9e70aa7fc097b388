"""Notices that a checkpoint is saved. That tells a script that loads none from a kill that came too early."""

from __future__ import annotations

from contextlib import suppress

import torch

from .fingerprints import leaves
from .journal import Journal
from .updates import Updates

SUFFIXES = (".bin", ".ckpt", ".distcp", ".npz", ".pickle", ".pkl", ".pt", ".pth", ".safetensors")
"""Of files that a script may write without torch."""


class Saves:
    """A save has two signs: the script asks for a state, and it writes tensors. Either alone is common."""

    def __init__(self, journal: Journal, updates: Updates) -> None:
        self._journal, self._updates = journal, updates
        self._asked_at = 0
        """The step after which a state was asked for, until that state is written."""

    def note_state(self) -> None:
        """The script has called ``state_dict()``."""
        self._asked_at = self._updates.step

    def note_write(self, value: object = None) -> None:
        """The script has written tensors. A thread may do so some steps later."""
        with suppress(Exception):  # it may be any object
            if any(isinstance(leaf, (torch.nn.Module, torch.nn.Parameter)) for leaf in leaves(value)):
                self.note_state()
        if step := self._asked_at:
            self._asked_at = 0
            self._journal.write("save", step)

    def audit(self, event: str, arguments: tuple[object, ...]) -> None:
        """The hook for Python's audit events."""
        if event == "open" and self._asked_at:
            path, mode = str(arguments[0]), str(arguments[1])
            if "w" in mode and any(f"{suffix}." in f"{path.rpartition('/')[2]}." for suffix in SUFFIXES):
                self.note_write()
