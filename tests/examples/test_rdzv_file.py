"""The example backend, installed as a stranger would: it keeps the laws, and runs a real job on the adapter."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import msgspec
import pytest
from rdzv_testing.conformance import CoordinationConformance, Power, RegisterConformance

from rdzv_core import RegisterCoordination, RendezvousConnectionError
from rdzv_core.kit.register_coordination.value import EMPTY, Kept, decode, encode
from tests.torchrun.fork_server import ForkServer
from tests.torchrun.launcher import Job
from tests.torchrun.looking import replace_a_killed_node

EXAMPLE = Path(__file__).parents[2] / "examples" / "rdzv_file"

pytestmark = pytest.mark.xdist_group("rdzv_file")  # one process pays for the install


@pytest.fixture(scope="session")
def site(install: Callable[[str], Path]) -> Path:
    return install("rdzv_file")


@pytest.fixture
def rdzv_file(site: Path, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(str(site))
    return import_module("rdzv_file")


def test_it_is_small():
    """About eighty lines of code, or it is no example."""
    lines = (EXAMPLE / "src" / "rdzv_file" / "__init__.py").read_text().splitlines()
    assert len([line for line in lines if line.strip()]) <= 85


class FileBackDoor:
    """The file itself."""

    def __init__(self, folder: Path, path_of: Callable[[str], Path]) -> None:
        self.folder = folder
        self.path_of = path_of
        self.saved: dict[Path, bytes] = {}

    def read_register(self, run_id: str) -> bytes | None:
        path = self.path_of(run_id)
        return path.read_bytes()[16:] if path.exists() else None

    def write_register(self, run_id: str, state: bytes) -> None:
        self.folder.mkdir(exist_ok=True)
        self.path_of(run_id).write_bytes(b"of-a-stranger..." + state)

    def wipe(self, run_id: str) -> None:
        self.path_of(run_id).unlink(missing_ok=True)

    def snapshot(self) -> None:
        self.saved = {path: path.read_bytes() for path in self.folder.iterdir()}

    def roll_back(self) -> None:
        for path in self.folder.iterdir():
            path.unlink()
        for path, content in self.saved.items():
            path.write_bytes(content)

    def cut(self) -> None:
        """A file in the place of the folder: what a file system that went away looks like, also to root."""
        self.folder.rename(self.folder.with_suffix(".away"))
        self.folder.touch()

    def mend(self) -> None:
        self.folder.unlink()
        self.folder.with_suffix(".away").rename(self.folder)


class LiftedBackDoor(FileBackDoor):
    """What the adapter keeps in the file."""

    def read_register(self, run_id: str) -> bytes | None:
        stored = super().read_register(run_id)
        register = None if stored is None else decode(stored).register
        return None if register is None else register.state

    def write_register(self, run_id: str, state: bytes) -> None:
        stored = super().read_register(run_id)
        value = EMPTY if stored is None else decode(stored)
        register = Kept(state=state, token="a-stranger")
        super().write_register(run_id, encode(msgspec.structs.replace(value, register=register)))


class OnAFolder:
    powers = frozenset({Power.ROLL_BACK, Power.CUT})
    connections = 0
    forks = True

    @pytest.fixture
    def folder(self, tmp_path: Path) -> Path:
        return tmp_path / "folder"


class TestLevel1(OnAFolder, RegisterConformance):
    @pytest.fixture
    def make_backend(self, rdzv_file, folder):
        return lambda run_id: rdzv_file.FileBackend(str(folder), run_id)

    @pytest.fixture
    def back_door(self, rdzv_file, folder):
        return FileBackDoor(folder, lambda run_id: rdzv_file.FileBackend(str(folder), run_id)._path)


class TestLifted(OnAFolder, CoordinationConformance):
    @pytest.fixture
    def make_backend(self, rdzv_file, folder):
        return lambda run_id: RegisterCoordination(rdzv_file.FileBackend(str(folder), run_id), run_id=run_id)

    @pytest.fixture
    def back_door(self, rdzv_file, folder):
        return LiftedBackDoor(folder, lambda run_id: rdzv_file.FileBackend(str(folder), run_id)._path)


def test_a_lock_that_is_never_let_go_is_no_reason_to_hang(rdzv_file, tmp_path, monkeypatch):
    monkeypatch.setattr(rdzv_file, "PATIENCE", 0.1)
    one, other = (rdzv_file.FileBackend(str(tmp_path), "run") for _ in range(2))
    with one._locked(), pytest.raises(RendezvousConnectionError, match="cannot be used"):
        other.set_state(b"state")
    assert other.set_state(b"state")[2]


@pytest.mark.slow
@pytest.mark.needs_torch
@pytest.mark.timeout(240)
def test_a_killed_node_is_replaced_and_the_job_ends_well(site, tmp_path):
    """With workers that train with torch: whose peer is lost fails too, and spends a restart."""
    with ForkServer() as fork_server, ExitStack() as stack:

        def make(nnodes: str, **settings: Any) -> Job:
            job = Job(
                folder=tmp_path / "job",
                backend="rdzv-file",
                endpoint=str(tmp_path / "shared"),
                nnodes=nnodes,
                fork_server=fork_server,
                environment={"PYTHONPATH": str(site)},
                **settings,
            )
            return stack.enter_context(job)

        replace_a_killed_node(make, tmp_path / "end", max_restarts=3)
