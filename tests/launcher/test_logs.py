"""Which folders of old rounds are deleted."""

from __future__ import annotations

import tempfile

import pytest

from rdzv_launcher.supervisor.logs import prune_temporary_logs


@pytest.mark.parametrize(
    ("root", "first_kept"),
    [("tmp/torchelastic_a1b2_c3d", 5), ("tmp/logs", 0), ("tmp/torchelastic_logs", 0), ("torchelastic_a1b2_c3d", 0)],
)
def test_only_temporary_logs_of_old_rounds_are_deleted(tmp_path, monkeypatch, root, first_kept):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    run = tmp_path / root / "job_x"
    for name in (*range(15), "copy"):
        (run / f"attempt_{name}" / "0").mkdir(parents=True)
    prune_temporary_logs(str(run / "attempt_14/0/error.json"))
    assert {folder.name for folder in run.iterdir()} == {f"attempt_{name}" for name in (*range(first_kept, 15), "copy")}
