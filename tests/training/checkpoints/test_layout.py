"""The stored format of checkpoints."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from unittest.mock import Mock

import pytest

from rdzv_core.worker.checkpoints import Checkpoints, find_latest
from rdzv_training.checkpoints import keeper, layout
from tests.training.checkpoints.jobs import create, on_ranks

NAME = "step-000000120-1798919062123456"
SAMPLE_OF_0_1_23 = """
step-000000120-1798919062123456/checkpoint.pt
step-000000120-1798919062123456/ranks-done/0-of-2
step-000000120-1798919062123456/ranks-done/1-of-2
"""
"""Never change it: each later release must resume from these files."""


def test_the_stored_sample_resumes(tmp_path):
    create(tmp_path, SAMPLE_OF_0_1_23)
    checkpoints = Checkpoints(tmp_path, print, every=None)
    assert (checkpoints.step, checkpoints.latest) == (120, tmp_path / NAME)


def test_two_ranks_write_the_stored_sample(tmp_path, monkeypatch):
    monkeypatch.setattr(keeper, "time_ns", lambda: 1798919062123456789)

    on_ranks(2, lambda _: Checkpoints(tmp_path, lambda folder: create(folder, "checkpoint.pt"), every=None).save(120))

    sizes = {str(path.relative_to(tmp_path)): path.stat().st_size for path in tmp_path.rglob("*") if path.is_file()}
    assert sizes == dict.fromkeys(SAMPLE_OF_0_1_23.split(), 0)


@pytest.mark.parametrize(
    ("name", "paths", "counts"),
    [
        (NAME, "state ranks-done/0-of-1", True),
        (NAME, "state ranks-done/0-of-1 ranks-done/.DS_Store ranks-done/._0-of-1", True),
        (NAME, "state ranks-done/0-of-1 ranks-done/0-of-1.part", True),
        (NAME, "state ranks-done/0-of-2", False),
        (NAME, "state ranks-done/1-of-2", False),
        (NAME, "state ranks-done/0-of-2 ranks-done/1-of-2/", False),
        (NAME, "state ranks-done/0-of-2 ranks-done/1-of-3", False),
        (NAME, "state ranks-done/0-of-0", False),
        (NAME, "state ranks-done/0-of-99999999999999", False),
        (NAME, "state ranks-done/", False),
        (NAME, "state .metadata", False),
        (NAME, "ranks-done/0-of-1", False),
        ("step-1000000000-1798919062123456", "state ranks-done/0-of-1", True),
        (f"{NAME}-bad", "state ranks-done/0-of-1", False),
        (f"{NAME} (copy)", "state ranks-done/0-of-1", False),
        ("step-120-1798919062123456", "state ranks-done/0-of-1", False),
        ("step-0000000120-1798919062123456", "state ranks-done/0-of-1", False),
        ("step-000000120", "__0_0.distcp .metadata", True),
        ("step-000000120", "__0_0.distcp", False),
    ],
)
@pytest.mark.usefixtures("any_mount")
def test_only_a_complete_folder_with_our_name_counts(tmp_path, name, paths, counts):
    create(tmp_path / name, paths)
    assert find_latest(tmp_path) == (tmp_path / name if counts else None)


def test_the_step_outranks_the_time_and_a_file_is_ignored(tmp_path):
    for name in (NAME, "step-000000120-1698919062123456", "step-000000020-1898919062123456"):
        create(tmp_path / name, "state ranks-done/0-of-1")
    create(tmp_path, "step-000000130-1798919062123456")
    assert find_latest(tmp_path) == tmp_path / NAME


def test_a_reader_looks_again_if_the_live_job_replaces_its_checkpoint(tmp_path, monkeypatch):
    def list_and_replace(root):
        monkeypatch.undo()
        names = layout.list_names(root)
        (root / NAME).rename(later)
        return names

    create(tmp_path, SAMPLE_OF_0_1_23)
    later = tmp_path / NAME.replace("120", "130")
    monkeypatch.setattr(layout, "list_names", list_and_replace)

    assert find_latest(tmp_path) == later


def test_a_reader_looks_again_if_the_marks_change_but_the_folders_stay(tmp_path, monkeypatch):
    """Late in the second pass, the live job completes the newer folder, and begins to delete the older."""
    newer = NAME.replace("120", "130")
    create(tmp_path, f"{SAMPLE_OF_0_1_23} {newer}/state {newer}/ranks-done/")
    looks = []

    def is_complete(root, name, real=layout.is_complete):
        looks.append(name)
        if len(looks) == 4:  # each pass looks at both folders
            create(root, f"{newer}/ranks-done/0-of-1")
            (root / NAME / "ranks-done/0-of-2").unlink()
        return real(root, name)

    monkeypatch.setattr(layout, "is_complete", is_complete)

    assert find_latest(tmp_path) == tmp_path / newer


def test_a_failing_storage_is_no_missing_checkpoint(tmp_path, monkeypatch):
    create(tmp_path, SAMPLE_OF_0_1_23)
    monkeypatch.setattr(os, "listdir", Mock(side_effect=OSError(errno.EIO, "broken")))
    with pytest.raises(OSError, match="broken"):
        find_latest(tmp_path)


def test_plain_python_saves_and_logs_without_torch(tmp_path):
    program = (
        "import sys; from rdzv_core.worker.checkpoints import Checkpoints\n"
        "Checkpoints('run', lambda folder: (folder / 'state').touch(), every=1).after_step(1)\n"
        "assert 'torch' not in sys.modules"
    )
    ended = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert f"INFO Saved step 1 to {find_latest(tmp_path / 'run')} in " in ended.stderr
