"""The conformance suite, for any file system."""

from __future__ import annotations

import itertools
import secrets
import shutil
import time
from pathlib import Path

import msgspec
import pytest
from rdzv_folder.backend import FolderBackend
from rdzv_folder.names import run_name
from rdzv_testing.conformance import CoordinationConformance, Power

from tests.between_waits import BetweenWaits


class BackDoor:
    """Works on the disk itself, and spells the stored format out."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.aside = folder, folder.with_suffix(".aside")
        self.backends: list[FolderBackend] = []
        folder.mkdir()

    def read_register(self, run_id):
        group = self.folder / run_name(run_id) / "run"
        for head in group.glob("run.register/*"):
            stored = (group / f"run.register@{head.name.split('.')[4]}" / "value").read_bytes()
            return msgspec.msgpack.decode(stored.partition(b"\n")[2])["state"]
        return None

    def write_register(self, run_id, state):
        self.wipe(run_id)
        group, stamp = self.folder / run_name(run_id) / "run", secrets.token_hex(4)
        (value := group / f"run.register@0-{stamp}").mkdir(parents=True)
        content = msgspec.msgpack.encode({"state": state, "token": stamp, "ttl": 60})
        (value / "value").write_bytes(msgspec.json.encode(run_id) + b"\n" + content)
        (group / "run.register" / f"v1.{time.time_ns()}.60000.{stamp}.0-{stamp}.{stamp}").mkdir(parents=True)

    def settle(self):
        """Wait for what the backends delete in the background."""
        for backend in self.backends:
            backend._access.get().await_cleaning(60)

    def wipe(self, run_id):
        self.settle()
        shutil.rmtree(self.folder / run_name(run_id), ignore_errors=True)

    def snapshot(self):
        self.settle()
        shutil.copytree(self.folder, self.aside)

    def roll_back(self):
        self.settle()
        shutil.rmtree(self.folder)
        shutil.copytree(self.aside, self.folder)


class FolderLaws(BetweenWaits, CoordinationConformance):
    """Needs the fixtures ``back_door``, and ``views``: the paths at which clients see its folder."""

    powers = frozenset({Power.ROLL_BACK})
    late_notice = 1.1
    forks = True

    @pytest.fixture
    def make_backend(self, views, back_door):
        turns = itertools.cycle(views)

        def make(run_id):
            back_door.backends.append(backend := FolderBackend(str(next(turns)), run_id, self.slack))
            return backend

        return make
