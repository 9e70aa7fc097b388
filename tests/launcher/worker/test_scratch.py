"""A local folder for a bucket's files stays exactly as long as a process uses it."""

from __future__ import annotations

import tempfile

import pytest

from rdzv_launcher.worker import scratch
from rdzv_launcher.worker.scratch import Scratch


@pytest.fixture(autouse=True)
def in_own_tmpdir(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


@pytest.fixture
def holder(start_process, tmp_path):
    process = start_process(rank=0)
    process.do(f"import tempfile; tempfile.tempdir = {str(tmp_path)!r}")
    process.do(f"from {scratch.__name__} import Scratch; held = Scratch('shared')")
    return process


def test_a_folder_stays_until_its_last_holder_releases_it():
    first, second = Scratch("shared"), Scratch("shared")

    first.release()
    assert second.path.is_dir()

    second.release()
    assert list(second.path.parent.iterdir()) == []


def test_a_sweep_removes_the_folder_of_a_killed_process_but_not_of_a_living_one(holder, tmp_path):
    scratch.sweep()
    [folder] = tmp_path.glob("*/shared")

    holder.process.kill()
    holder.process.wait()
    scratch.sweep()
    assert not folder.exists()


def test_a_fork_does_not_keep_the_folder(holder, tmp_path):
    holder.fork()
    holder.do("held.release()")
    assert list(tmp_path.glob("*/*")) == []


@pytest.mark.parametrize("kind", ["writable by all", "link"])
def test_a_parent_that_is_not_private_is_neither_used_nor_swept(tmp_path, kind):
    parent = scratch._find_parent()
    if kind == "link":
        (tmp_path / "other").mkdir()
        parent.symlink_to(tmp_path / "other")
    else:
        parent.mkdir()
        parent.chmod(0o777)
    (parent / "theirs").mkdir()

    with pytest.raises(PermissionError, match="set TMPDIR"):
        Scratch()
    scratch.sweep()
    assert (parent / "theirs").exists()
