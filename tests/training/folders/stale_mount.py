"""An imitation of a mounted bucket, on a real folder."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from rdzv_training.folders import mounts


class StaleMount:
    """A FUSE mount that keeps each listing until this host creates or removes a folder in there."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.kept: dict[Path, set[str]] = {}
        self.blind_seconds = 0
        self.probes: list[Path] = []

        listdir, scandir, mkdir, rmdir, iterdir = os.listdir, os.scandir, Path.mkdir, Path.rmdir, Path.iterdir

        def shows(folder, name: str) -> bool:
            if isinstance(folder, int):  # rmtree() lists a descriptor
                return True
            return not self.blind_seconds and name in self.kept.setdefault(Path(folder), set(listdir(folder)))

        def stale_scandir(folder):
            with scandir(folder) as entries:
                return Entries(entry for entry in entries if shows(folder, entry.name))

        def changing(call):
            def change(path, *arguments, **options):
                is_new = not path.exists()
                call(path, *arguments, **options)
                if is_new or call is rmdir:
                    self.kept.pop(path.parent, None)
                if is_new and path.name.startswith(mounts.PROBE):
                    self.probes.append(path)

            return change

        monkeypatch.setattr(os, "listdir", lambda folder: [name for name in listdir(folder) if shows(folder, name)])
        monkeypatch.setattr(os, "scandir", stale_scandir)
        monkeypatch.setattr(Path, "iterdir", lambda folder: (p for p in iterdir(folder) if shows(folder, p.name)))
        monkeypatch.setattr(Path, "mkdir", changing(mkdir))
        monkeypatch.setattr(Path, "rmdir", changing(rmdir))
        monkeypatch.setattr(mounts, "read_type", lambda _: "fuse.s3fs")
        monkeypatch.setattr(mounts, "sleep", self._sleep)

    def _sleep(self, seconds: int) -> None:
        self.blind_seconds = max(0, self.blind_seconds - seconds)


class Entries(list):
    def __enter__(self):
        return iter(self)

    def __exit__(self, *_):
        pass
