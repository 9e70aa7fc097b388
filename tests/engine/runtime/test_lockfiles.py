"""Who has died on this host, told by files that processes hold locked."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from rdzv_engine.runtime import lockfiles
from rdzv_engine.runtime.lockfiles import LockFiles

HOLD = """
import sys, pathlib
from rdzv_engine.runtime.lockfiles import LockFiles
files = LockFiles("run", sys.argv[1], pathlib.Path(sys.argv[2]))
print(sorted(files.find_dead()), flush=True)
sys.stdin.read()
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "locks"


def hold(node_id: str, folder: Path) -> subprocess.Popen[str]:
    """A process that holds the file of a node."""
    command = [sys.executable, "-c", HOLD, node_id, str(folder)]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdout.readline() == "[]\n"
    return process


def leave_behind(run: str, node_id: str, folder: Path) -> Path:
    path = LockFiles(run, node_id, folder)._path
    folder.mkdir(mode=0o700, exist_ok=True)
    path.parent.mkdir(exist_ok=True)
    path.touch()
    return path


def test_a_killed_process_is_found_once_and_a_living_one_is_not(folder: Path):
    with hold("dies", folder) as dies, hold("lives", folder) as lives:
        mine = LockFiles("run", "me", folder)
        assert mine.find_dead() == frozenset()
        dies.kill()
        dies.wait(30)
        assert LockFiles("another run", "x", folder).find_dead() == frozenset()
        assert mine.find_dead() == {"dies"}
        assert mine.find_dead() == frozenset()
        lives.kill()
    mine.close()


def test_a_node_that_leaves_removes_its_lock_file(folder: Path):
    files = LockFiles("run", "me", folder)
    files.find_dead()
    files.close()
    files.close()
    assert os.listdir(folder) == ["swept"]


def test_a_folder_that_others_can_write_is_not_trusted(folder: Path):
    leave_behind("run", "dead", folder)
    folder.chmod(0o777)
    assert LockFiles("run", "me", folder).find_dead() == frozenset()
    folder.chmod(0o700)
    assert LockFiles("run", "me", folder).find_dead() == {"dead"}


def test_the_folder_of_another_user_is_not_trusted(folder: Path, monkeypatch: pytest.MonkeyPatch):
    leave_behind("run", "dead", folder)
    folder.chmod(0o700)
    monkeypatch.setattr(os, "getuid", lambda: folder.stat().st_uid + 1)
    assert LockFiles("run", "me", folder).find_dead() == frozenset()


def test_old_lock_files_are_deleted(folder: Path):
    old, new = leave_behind("old", "x", folder), leave_behind("new", "x", folder)
    of_an_earlier_version = folder / "0123-x"
    for path in (old, of_an_earlier_version):
        path.touch()
        os.utime(path, (time.time() - 100_000,) * 2)
    files = LockFiles("run", "me", folder)
    assert files.find_dead() == frozenset()
    assert (old.parent.exists(), of_an_earlier_version.exists(), new.exists()) == (False, False, True)
    files.close()


def test_lock_files_of_other_runs_are_not_swept_again_right_away(folder: Path):
    files = LockFiles("run", "me", folder)
    files.find_dead()
    old = leave_behind("old", "x", folder)
    os.utime(old, (0, 0))
    files.find_dead()
    assert old.exists()
    files.close()


def test_a_file_that_goes_away_meanwhile_hides_no_other(folder: Path, monkeypatch: pytest.MonkeyPatch):
    mine = LockFiles("run", "me", folder)
    leave_behind("run", "dead", folder)
    leaves = leave_behind("run", "0-leaves", folder)
    look = Path.glob

    def look_and_lose(self: Path, pattern: str) -> list[Path]:
        found = sorted(look(self, pattern))
        leaves.unlink(missing_ok=True)
        return found

    monkeypatch.setattr(Path, "glob", look_and_lose)
    assert mine.find_dead() == {"dead"}
    mine.close()


def test_node_that_exited_without_withdrawing_is_found_dead(folder: Path):
    files = LockFiles("run", "silent", folder)
    files.find_dead()
    files.close(left=False)
    assert LockFiles("run", "me", folder).find_dead() == {"silent"}


def test_find_dead_returns_nothing_without_a_writable_folder(monkeypatch: pytest.MonkeyPatch):
    def refuse(*_: object, **__: object) -> None:
        raise OSError("Read-only file system")

    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    monkeypatch.setattr("tempfile.gettempdir", refuse)
    monkeypatch.setattr(Path, "mkdir", refuse)
    files = LockFiles("run", "me")
    assert files.find_dead() == frozenset()
    files.close()


def test_many_launchers_on_one_host_share_their_lock_checks(folder: Path, monkeypatch: pytest.MonkeyPatch):
    checked, is_dead = [], LockFiles._delete_if_dead
    monkeypatch.setattr(LockFiles, "_delete_if_dead", lambda self, path: checked.append(path) or is_dead(self, path))
    monkeypatch.setattr(lockfiles, "SKIP_CHECK_SECONDS", 1000)
    crowd = [LockFiles("run", f"node{number}", folder) for number in range(200)]

    assert not any(files.find_dead() for files in crowd)
    assert len(checked) < len(crowd)

    crowd[7].close(left=False)
    monkeypatch.setattr(lockfiles, "SKIP_CHECK_SECONDS", 0)
    assert crowd[0].find_dead() == {"node7"}

    for files in crowd:
        files.close()
