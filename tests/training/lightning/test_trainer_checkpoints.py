"""Which checkpoint Lightning resumes from, and which files ``AtomicCheckpoints`` may delete."""

from __future__ import annotations

import errno
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from rdzv_training.huggingface.files import latest as huggingface_latest
from rdzv_training.lightning.files import drafts
from rdzv_training.lightning.files import latest as lightning_latest
from rdzv_training.lightning.files.latest import Kind
from tests.jobs.launcher import TRAINERS, python_path
from tests.training.trainers.saved_files import COMPLETE, ONLY_WEIGHTS, archive, archive_of_step

RECIPE = Path(__file__).parents[3] / "examples" / "recipes" / "with_lightning.py"
DRAFT = f"checkpoint.{'0f' * 16}.draft"


def create(folder: Path, names: list[str]) -> None:
    """Create complete files, from the oldest to the newest."""
    for seconds, name in enumerate(names):
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(archive(COMPLETE))
        os.utime(path, (seconds, seconds))


@pytest.mark.parametrize(
    ("names", "latest", "deletable"),
    [
        ([], None, []),
        (["epoch=0-step=10.ckpt", "notice.ckpt"], "notice.ckpt", []),
        (["notice.ckpt", "epoch=0-step=10.ckpt"], "epoch=0-step=10.ckpt", []),
        (["notice.ckpt", "notice.ckpt.bad", "notes.txt"], "notice.ckpt", []),
        (["notice.ckpt", DRAFT, "checkpoint.draft"], "notice.ckpt", [DRAFT, "checkpoint.draft"]),
        (["paper.draft", "checkpoint.mine.draft", f"{DRAFT}.copy", f"other/{DRAFT}", "other/a.ckpt"], None, []),
    ],
)
@pytest.mark.usefixtures("any_mount")
def test_lightning_finds_the_latest_file_and_only_our_drafts(tmp_path, names, latest, deletable):
    folder = tmp_path / "checkpoints"
    create(folder, names)

    assert lightning_latest.latest_checkpoint(folder) == (folder / latest if latest else None)
    assert [path.name for path in drafts.find_drafts(folder)] == deletable
    assert all((folder / name).exists() for name in names)


@pytest.mark.parametrize(
    "latest_checkpoint", [lightning_latest.latest_checkpoint, huggingface_latest.latest_checkpoint]
)
def test_a_url_is_rejected(latest_checkpoint):
    with pytest.raises(ValueError, match="is a URL"):
        latest_checkpoint("memory://checkpoints")


def test_a_reader_looks_again_if_the_live_job_replaces_its_checkpoint(tmp_path, monkeypatch):
    def replace_first(path):
        monkeypatch.undo()
        path.rename(tmp_path / "new.ckpt")
        return path.stat().st_mtime

    create(tmp_path, ["old.ckpt"])
    monkeypatch.setattr(lightning_latest, "_written_at", replace_first)

    assert lightning_latest.latest_checkpoint(tmp_path) == tmp_path / "new.ckpt"


KINDS = {"complete": Kind.COMPLETE, "weights": Kind.ONLY_WEIGHTS, "cut": Kind.CUT_SHORT}


@pytest.mark.parametrize(
    ("newest_first", "latest", "cut"),
    [
        ("", None, []),
        ("complete complete", 0, []),
        ("weights complete", 1, []),
        ("cut weights cut complete cut", 3, [0, 2]),
        # Without a complete file, the job does not start over.
        ("weights weights", 0, []),
        ("cut weights", 1, [0]),
        ("cut cut", 0, [0, 1]),
    ],
)
def test_the_newest_complete_file_is_chosen(newest_first, latest, cut):
    assert lightning_latest.choose(enumerate(map(KINDS.get, newest_first.split()))) == (latest, cut)


@pytest.mark.parametrize(
    ("oldest_first", "latest"),
    [([30, 20, 10], 0), ([10, 30, 30, 20], 2), ([70_000, 300, 9], 0), ([30, 20, None], 2), ([None, 30, 20], 1)],
)
def test_the_highest_step_counts_and_then_the_time(tmp_path, oldest_first, latest):
    for number, step in enumerate(oldest_first):
        path = tmp_path / f"{number}.ckpt"
        path.write_bytes(archive(COMPLETE) if step is None else archive_of_step(step))
        os.utime(path, (number, number))

    assert lightning_latest.latest_checkpoint(tmp_path) == tmp_path / f"{latest}.ckpt"


def test_of_many_files_only_the_skipped_and_the_chosen_are_read_beyond_their_start(tmp_path, monkeypatch, caplog):
    create(tmp_path, [f"{number}.ckpt" for number in range(100)])
    (tmp_path / "best.ckpt").write_bytes(archive(ONLY_WEIGHTS))
    (tmp_path / "copy.ckpt").write_bytes(archive(COMPLETE)[:-1])
    (tmp_path / "last.ckpt").symlink_to("deleted.ckpt")
    opened = set()
    read_kind = lightning_latest.read_kind
    monkeypatch.setattr(lightning_latest, "read_kind", lambda path: opened.add(path.name) or read_kind(path))

    assert lightning_latest.latest_checkpoint(tmp_path) == tmp_path / "99.ckpt"

    assert opened == {"best.ckpt", "copy.ckpt", "99.ckpt"}
    assert caplog.messages == [f"Not resuming from {tmp_path}/copy.ckpt, because it is cut short."]


@pytest.mark.parametrize(
    ("names", "kind"),
    [
        ([], Kind.CUT_SHORT),
        (["__0_0.distcp", ".metadata"], Kind.CUT_SHORT),
        (["__0_0.distcp", ".metadata.tmp"], Kind.CUT_SHORT),
        (["__0_0.distcp", ".metadata", "meta.pt"], Kind.COMPLETE),
        (["checkpoint/mp_rank_00_model_states.pt", "latest"], Kind.COMPLETE),
    ],
)
@pytest.mark.usefixtures("any_mount")
def test_a_sharded_checkpoint_needs_its_last_file(tmp_path, names, kind):
    create(tmp_path, names)
    assert lightning_latest.read_kind(tmp_path) is kind


@pytest.mark.parametrize(("old", "new"), [("a.ckpt", "b.ckpt"), ("b.ckpt", "a.ckpt")])
@pytest.mark.usefixtures("any_mount")
def test_a_half_deleted_sharded_checkpoint_is_not_the_newest(tmp_path, old, new):
    create(tmp_path, [f"{old}/__0_0.distcp", f"{old}/meta.pt", f"{new}/__0_0.distcp", f"{new}/meta.pt"])
    os.utime(tmp_path / new, (3, 3))
    (tmp_path / old / "__0_0.distcp").unlink()

    assert lightning_latest.latest_checkpoint(tmp_path) == tmp_path / new


@pytest.mark.parametrize(
    "files",
    [
        pytest.param({"new.ckpt": b""}, id="empty"),
        pytest.param({"new.ckpt": bytes(100)}, id="zeros"),
        pytest.param({"new.ckpt": archive(COMPLETE)[:-1]}, id="cut short"),
        pytest.param({"new.ckpt": archive(ONLY_WEIGHTS)}, id="only weights"),
        pytest.param({"new.ckpt/__0_0.distcp": b"shard"}, id="shards without their last file"),
        pytest.param({"new.ckpt/.metadata": b"index"}, id="the index of shards alone"),
        pytest.param({"new.ckpt/__0_0.distcp": b"shard", "new.ckpt/meta.pt": b""}, id="shards with a cut last file"),
    ],
)
@pytest.mark.parametrize(("older", "latest"), [(["old.ckpt"], "old.ckpt"), ([], "new.ckpt")])
@pytest.mark.usefixtures("any_mount")
def test_a_broken_checkpoint_is_chosen_only_if_there_is_no_other(tmp_path, files, older, latest):
    create(tmp_path, older)
    for name, data in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(data)

    assert lightning_latest.latest_checkpoint(tmp_path) == tmp_path / latest


def test_a_broken_link_is_an_error_if_there_is_no_other_checkpoint(tmp_path):
    (tmp_path / "last.ckpt").symlink_to("missing")

    with pytest.raises(FileNotFoundError):
        lightning_latest.latest_checkpoint(tmp_path)


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left"), SystemExit("SIGTERM")], ids=repr)
def test_a_failed_sync_keeps_the_old_checkpoint_and_leaves_no_draft(tmp_path, monkeypatch, error):
    def fail(_descriptor):
        raise error

    path = tmp_path / "notice.ckpt"
    drafts.write_atomically(path, lambda file: file.write(b"old"))
    monkeypatch.setattr(os, "fsync", fail)

    with pytest.raises(type(error)):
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
@pytest.mark.before_release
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


@pytest.mark.needs_torch
@pytest.mark.needs_trainers
@pytest.mark.before_release
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("old_module", "names"),
    [
        ("lightning", ["AtomicCheckpoints", "_AtomicIO"]),
        ("lightning.arranging", ["Move"]),
        ("huggingface", ["AtomicCheckpoints"]),
    ],
)
def test_the_names_in_pickles_of_earlier_releases_are_found(old_module, names):
    module = f"rdzv_launcher.worker.trainer_checkpoints.{old_module}"
    pickles = [f"c{module}\n{name}\n.".encode() for name in names]
    program = f"import pickle; print(*(pickle.loads(data).__name__ for data in {pickles}))"
    variables = {**os.environ, "PYTHONPATH": python_path(TRAINERS)}

    ended = subprocess.run([sys.executable, "-c", program], env=variables, capture_output=True, text=True, check=False)

    assert ended.stdout.split() == names, ended.stderr
