"""An error of the file system never reads as a missing checkpoint."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from rdzv_training.folders import home_folder, lookups
from rdzv_training.huggingface.files import marks
from rdzv_training.lightning.files.latest import find_complete_in
from tests.training.folders.io_errors import failing_with_io_error


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    Path("~/saves/inner").mkdir(parents=True)
    Path("~/saves/inner/file").touch()


@pytest.mark.parametrize(
    ("path", "exists", "is_folder", "below"),
    [
        ("~/saves", True, True, ["~/saves/inner/file"]),
        ("~/saves/inner/file", True, False, []),
        ("~/saves/inner/file/more", False, False, []),
        ("missing", False, False, []),
    ],
)
def test_a_missing_path_is_no_error(path, exists, is_folder, below):
    assert lookups.exists(Path(path)) is exists
    assert lookups.is_folder(Path(path)) is is_folder
    assert lookups.list_below(Path(path)) == [Path(name) for name in below]


@pytest.mark.parametrize(
    "look",
    [
        lookups.exists,
        lookups.is_folder,
        lookups.list_below,
        home_folder.find_unexpanded,
        marks.sync_files,
        find_complete_in,
    ],
)
def test_an_io_error_is_raised(look):
    with failing_with_io_error("saves", ("stat", "scandir", "listdir")), pytest.raises(OSError, match="Input/output"):
        look(Path("~/saves"))


def test_a_missing_folder_has_no_checkpoint_of_lightning():
    assert find_complete_in(Path("missing")) is None


def test_a_job_in_a_closed_working_directory_uses_its_home_folder(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", Mock(side_effect=PermissionError(errno.EACCES, "closed")))
        assert home_folder.find_unexpanded("~/saves") is None
