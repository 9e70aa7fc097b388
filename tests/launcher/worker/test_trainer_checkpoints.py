"""Which checkpoint Lightning and Transformers resume from, and which files our callbacks may delete."""

from __future__ import annotations

import errno
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from rdzv_launcher.worker.trainer_checkpoints import drafts, marks
from tests.jobs.launcher import TRAINERS, python_path

RECIPE = Path(__file__).parents[3] / "examples" / "recipes" / "with_lightning.py"
DRAFT = f"checkpoint.{'0f' * 16}.draft"


def create(folder: Path, names: list[str]) -> None:
    """Create empty files, from the oldest to the newest."""
    for seconds, name in enumerate(names):
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        os.utime(path, (seconds, seconds))


@pytest.mark.parametrize(
    ("names", "latest", "deletable"),
    [
        ([], None, []),
        (["epoch=0-step=10.ckpt", "notice.ckpt"], "notice.ckpt", []),
        (["notice.ckpt", "epoch=0-step=10.ckpt"], "epoch=0-step=10.ckpt", []),
        (["notice.ckpt", DRAFT, "checkpoint.draft"], "notice.ckpt", [DRAFT, "checkpoint.draft"]),
        (["paper.draft", "checkpoint.mine.draft", f"{DRAFT}.copy", f"other/{DRAFT}", "other/a.ckpt"], None, []),
    ],
)
def test_lightning_finds_the_latest_file_and_only_our_drafts(tmp_path, names, latest, deletable):
    folder = tmp_path / "checkpoints"
    create(folder, names)

    assert drafts.latest_checkpoint(folder) == (folder / latest if latest else None)
    assert [path.name for path in drafts.find_drafts(folder)] == deletable
    assert all((folder / name).exists() for name in names)


@pytest.mark.parametrize(
    ("names", "latest", "resumed", "deletable"),
    [
        ([], None, 0, []),
        (["9/whole", "10/whole"], 10, 10, []),
        (["5/part", "10/whole", "20/part", "100/part"], 10, 10, [20, 100]),
        (["10/whole", "best/whole", "20-exported/whole", "020/part", "20.tar"], 10, 10, []),
        (["10/part", "20/part"], None, 0, []),
        (["10/part", "20/part"], None, 10, []),
        (["10/whole", "20/whole", "30/part"], 20, 10, []),
        (["10/whole", "20/part"], 10, 0, []),
    ],
)
def test_transformers_finds_the_latest_mark_and_only_half_written_folders(tmp_path, names, latest, resumed, deletable):
    folder = tmp_path / "checkpoints"
    create(folder, [f"checkpoint-{name}" for name in names])

    assert marks.latest_checkpoint(folder) == (f"{folder}/checkpoint-{latest}" if latest else None)
    assert marks.find_half_written(folder, resumed) == [folder / f"checkpoint-{step}" for step in deletable]
    assert all((folder / f"checkpoint-{name}").exists() for name in names)


@pytest.mark.parametrize("latest_checkpoint", [drafts.latest_checkpoint, marks.latest_checkpoint])
def test_a_url_is_rejected(latest_checkpoint):
    with pytest.raises(ValueError, match="is a URL"):
        latest_checkpoint("memory://checkpoints")


def test_a_reader_looks_again_if_the_live_job_replaces_its_checkpoint(tmp_path, monkeypatch):
    def replace_first(path):
        monkeypatch.undo()
        path.rename(tmp_path / "new.ckpt")
        return os.path.getmtime(path)

    create(tmp_path, ["old.ckpt"])
    monkeypatch.setattr(os.path, "getmtime", replace_first)

    assert drafts.latest_checkpoint(tmp_path) == tmp_path / "new.ckpt"


def test_a_broken_link_to_a_checkpoint_is_an_error(tmp_path):
    (tmp_path / "last.ckpt").symlink_to("missing")

    with pytest.raises(FileNotFoundError):
        drafts.latest_checkpoint(tmp_path)


def test_a_failed_sync_keeps_the_old_checkpoint_and_leaves_no_draft(tmp_path, monkeypatch):
    def fail(_descriptor):
        raise OSError(errno.ENOSPC, "No space left")

    path = tmp_path / "notice.ckpt"
    drafts.write_atomically(path, lambda file: file.write(b"old"))
    monkeypatch.setattr(os, "fsync", fail)

    with pytest.raises(OSError, match="No space left"):
        drafts.write_atomically(path, lambda file: file.write(b"new"))

    assert list(tmp_path.iterdir()) == [path]
    assert path.read_bytes() == b"old"


def test_a_save_leaves_the_draft_of_another_save_alone(tmp_path):
    def write_around_another_save(file):
        drafts.write_atomically(tmp_path / "woken.ckpt", lambda other: other.write(b"woken"))
        file.write(b"live")

    drafts.write_atomically(tmp_path / "live.ckpt", write_around_another_save)

    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"live.ckpt": "live", "woken.ckpt": "woken"}


@pytest.mark.needs_torch
@pytest.mark.needs_trainers
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_with_lightning_a_woken_rank_0_publishes_nothing_and_no_draft_remains(tmp_path):
    variables = {
        **os.environ,
        **dict.fromkeys(["RANK", "LOCAL_RANK", "MASTER_PORT"], "0"),
        **dict.fromkeys(["WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE", "OMP_NUM_THREADS"], "1"),
        "MASTER_ADDR": "127.0.0.1",
        "CUDA_VISIBLE_DEVICES": "",
        "PYTHONPATH": python_path(TRAINERS),
    }
    command = [sys.executable, Path(__file__).with_name("woken_rank.py"), RECIPE]

    ended = subprocess.run(command, env=variables, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert ended.returncode == 0, ended.stderr
    seen = json.loads((tmp_path / "seen.json").read_text())
    assert seen["evaluation"] == ["draft", "step 10", "step 30"], ended.stderr
    assert seen["waking"] == ["draft", "step 10", "step 30"]
    assert seen["restart"] == ["step 10", "step 30", "step 60"]
    assert "this worker was probably replaced" in ended.stderr


def test_transformers_warns_before_it_starts_over_beside_unmarked_checkpoints(tmp_path, caplog):
    assert marks.latest_checkpoint(tmp_path) is None
    assert not caplog.text

    (tmp_path / "checkpoint-10").mkdir()
    assert marks.latest_checkpoint(tmp_path) is None
    assert "Not resuming from" in caplog.text
