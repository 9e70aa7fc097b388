"""The laws on a local folder."""

from __future__ import annotations

import errno
import os
import time

import pytest
from rdzv_testing.conformance import Power

from plugins.rdzv_folder.tests.laws import BackDoor, FolderLaws

pytestmark = pytest.mark.slow

HASTY = 0.1
"""The timeout of a call while the folder is slow."""


class LocalBackDoor(BackDoor):
    def __init__(self, folder, monkeypatch):
        super().__init__(folder)
        self.monkeypatch, self.opened = monkeypatch, []
        real = os.open
        monkeypatch.setattr(os, "open", lambda path, *a, **k: self.opened.append(path) or real(path, *a, **k))

    def traffic(self):
        self.settle()
        return sum(str(path).startswith(str(self.folder)) for path in self.opened)

    def cut(self):
        """Like an unmount. Nodes would make the folder again, if its parent stayed."""
        self.folder.parent.rename(self.folder.parent.with_suffix(".cut"))

    def slow_down(self):
        """Only renames are slow, so quick calls come between the late ones."""
        real = os.rename
        self.monkeypatch.setattr(os, "rename", lambda *paths: time.sleep(2 * HASTY) or real(*paths))
        for backend in self.backends:
            backend._access.get().patience.timeout = HASTY

    def connections_made(self):
        return 0

    def mend(self):
        if (cut := self.folder.parent.with_suffix(".cut")).exists():
            cut.rename(self.folder.parent)

    def lose_next_answer(self):
        self.settle()
        real = os.rename

        def repeated(old, new):
            self.monkeypatch.setattr(os, "rename", real)
            real(old, new)
            raise OSError(errno.ENOENT, "the answer to the repeated request")

        self.monkeypatch.setattr(os, "rename", repeated)


class TestLocalFolder(FolderLaws):
    powers = FolderLaws.powers | {Power.CUT, Power.LOSE_ANSWER}
    is_patient = True
    connections = 0

    @pytest.fixture
    def back_door(self, tmp_path, monkeypatch):
        (tmp_path / "mount").mkdir()
        return LocalBackDoor(tmp_path / "mount" / "shared", monkeypatch)

    @pytest.fixture
    def views(self, back_door):
        return [back_door.folder]

    @pytest.fixture
    def endpoint(self, back_door):
        return str(back_door.folder)
