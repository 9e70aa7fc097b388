"""What ``Checkpoints`` and the trainers do if their folder does not keep the rules of a disk."""

from __future__ import annotations

import errno
import gc
import os
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from rdzv_core.worker.checkpoints import find_latest
from rdzv_launcher.worker.refusal import TrainingRefused
from rdzv_training.checkpoints.layout import Name
from rdzv_training.folders import mounts
from rdzv_training.huggingface.files import latest as huggingface_latest
from rdzv_training.lightning.files import latest as lightning_latest
from tests.training.checkpoints.jobs import Job, create, steps_in
from tests.training.folders.stale_mount import StaleMount
from tests.training.trainers.saved_files import COMPLETE, archive

NAME = Name(20, 1)
READERS = [find_latest, Job, lightning_latest.latest_checkpoint, huggingface_latest.latest_checkpoint]


@pytest.fixture
def saved(tmp_path) -> Path:
    """A folder with a checkpoint of the class, and one of each trainer."""
    create(tmp_path, f"{NAME}/state {NAME}/ranks-done/0-of-1 checkpoint-20/whole")
    (tmp_path / str(NAME) / "state").write_text("20")
    (tmp_path / "20.ckpt").write_bytes(archive(COMPLETE))
    return tmp_path


def has_found(result: object) -> bool:
    return result.step == 20 if isinstance(result, Job) else result is not None


def test_the_type_of_a_mount_is_read_even_for_a_missing_folder():
    assert mounts.read_type(Path("/proc/no/such/folder")) == "proc"


@pytest.mark.parametrize(
    "read", [find_latest, lightning_latest.latest_checkpoint, huggingface_latest.latest_checkpoint]
)
def test_a_disk_gets_no_probe(tmp_path, read):
    os.utime(tmp_path, (0, 0))
    assert (read(tmp_path), tmp_path.stat().st_mtime) == (None, 0)


def test_a_job_on_a_disk_looks_at_its_mount_only_at_its_start_and_leaves_only_checkpoints(tmp_path, monkeypatch):
    create(tmp_path, f"{NAME}/ranks-done/")
    monkeypatch.setattr(mounts, "read_type", read_type := Mock(return_value="ext4"))

    job = Job(tmp_path, keep=1).train(1)
    read_type.reset_mock()
    latest = job.train(30).finish()

    assert (read_type.call_count, list(tmp_path.iterdir())) == (0, [latest])


@pytest.mark.parametrize("read", READERS)
def test_an_old_listing_hides_no_checkpoint(saved, monkeypatch, read):
    mount = StaleMount(monkeypatch)
    mount.kept[saved] = set()

    assert has_found(read(saved))
    assert len(mount.probes) == 1


@pytest.mark.parametrize("read", READERS)
@pytest.mark.parametrize(("seconds", "error"), [(10, None), (15, None), (60, "lacks a new entry after 15 s")])
def test_a_mount_that_lists_nothing_yet_makes_no_job_start_over(saved, monkeypatch, read, seconds, error):
    mount = StaleMount(monkeypatch)
    mount.blind_seconds = seconds

    with pytest.raises(RuntimeError, match=error) if error else nullcontext():
        assert has_found(read(saved))

    assert len(set(mount.probes)) == 1
    assert not mount.probes[0].exists()


@pytest.mark.parametrize("read", [find_latest, Job, huggingface_latest.latest_checkpoint])
def test_a_listing_from_during_the_save_hides_no_mark(saved, monkeypatch, read):
    mount = StaleMount(monkeypatch)
    mount.kept = {saved / str(NAME): set(), saved / str(NAME) / "ranks-done": set(), saved / "checkpoint-20": set()}
    assert has_found(read(saved))


@pytest.mark.parametrize(
    ("paths", "counts"),
    [
        ("state ranks-done/0-of-2 ranks-done/1-of-2", True),
        ("state ranks-done/0-of-2", False),
        ("ranks-done/0-of-2 ranks-done/1-of-2", False),
    ],
)
@pytest.mark.parametrize("stale", [[""], ["ranks-done"], ["", "ranks-done"]], ids=["files", "marks", "both"])
def test_after_an_old_listing_the_fresh_listing_decides_whether_a_checkpoint_counts(
    tmp_path, monkeypatch, stale, paths, counts
):
    checkpoint = tmp_path / str(NAME)
    create(checkpoint, paths)
    StaleMount(monkeypatch).kept = {checkpoint / name: set() for name in stale}

    assert find_latest(tmp_path) == (checkpoint if counts else None)


@pytest.mark.parametrize("stale", ["", "ranks-done"], ids=["files", "marks"])
def test_an_old_listing_makes_no_job_delete_a_checkpoint_as_a_killed_save(tmp_path, monkeypatch, stale):
    older = Job(tmp_path).train(10).finish()
    Job(tmp_path).train(20).finish()

    with monkeypatch.context() as patch:
        StaleMount(patch).kept[older / stale] = set()
        Job(tmp_path, keep=3).train(21).finish()

    assert steps_in(tmp_path) == [10, 20, 21]
    assert (older / "ranks-done/0-of-1").exists()


@pytest.mark.parametrize(
    ("read", "failing"),
    [
        (find_latest, str(NAME)),
        (find_latest, "ranks-done"),
        (lightning_latest.latest_checkpoint, "20.ckpt"),
        (huggingface_latest.latest_checkpoint, "checkpoint-30"),
        (huggingface_latest.latest_checkpoint, "trainer_state.json"),
        (huggingface_latest.latest_checkpoint, "optimizer.pt"),
    ],
)
@pytest.mark.usefixtures("any_mount")
def test_an_error_of_the_storage_makes_no_reader_skip_a_checkpoint(saved, monkeypatch, read, failing):
    def fail_or(real):
        def call(path, *arguments, **options):
            if os.path.basename(str(path)) == failing:
                raise OSError(errno.EIO, "broken")
            return real(path, *arguments, **options)

        return call

    create(saved, "checkpoint-30/optimizer.pt")
    (saved / "checkpoint-30/trainer_state.json").write_text("{}")
    calls = [(Path, "open")] if "." in failing else [(os, "listdir"), (os, "scandir")]
    for owner, name in calls:
        monkeypatch.setattr(owner, name, fail_or(getattr(owner, name)))

    with pytest.raises(OSError, match="broken"):
        read(saved)


def test_an_evaluation_during_a_save_neither_fails_nor_deletes_it(tmp_path, monkeypatch):
    mount = StaleMount(monkeypatch)

    def evaluate(folder: Path) -> None:
        mount.kept[folder / "ranks-done"] = set()

    job = Job(tmp_path, during=evaluate, keep=None).train(10)
    job.finish()
    evaluate(job.checkpoints.latest)
    job.train(20).finish()

    monkeypatch.undo()
    assert steps_in(tmp_path) == [10, 20]


def test_a_healthy_save_needs_no_probe(tmp_path, monkeypatch):
    mount = StaleMount(monkeypatch)
    Job(tmp_path).train(30).finish()
    assert len(mount.probes) == 1
    assert (tmp_path / ".keep").read_bytes()


@pytest.mark.parametrize("read", READERS)
def test_a_folder_that_takes_no_probe_is_trusted(saved, monkeypatch, read):
    StaleMount(monkeypatch)
    monkeypatch.setattr(os, "mkdir", Mock(side_effect=OSError(errno.EROFS, "read-only")))
    assert has_found(read(saved))


def test_a_probe_does_not_complete_an_empty_save(tmp_path):
    create(tmp_path / str(NAME), ".probe-1/ ranks-done/0-of-1")
    assert find_latest(tmp_path) is None


def test_probes_that_cannot_be_deleted_do_not_pile_up(tmp_path, monkeypatch):
    mount = StaleMount(monkeypatch)
    monkeypatch.setattr(Path, "rmdir", Mock(side_effect=PermissionError))
    assert [find_latest(tmp_path) for _ in range(3)] == [None] * 3
    assert len(mount.probes) == 1


@pytest.mark.parametrize("what_helps", [(mounts, "sleep"), (os, "listdir")], ids=["a wait", "a listing"])
def test_the_loser_of_a_race_for_a_folder_tries_again(tmp_path, monkeypatch, what_helps):
    monkeypatch.setattr(mounts, "sleep", Mock())
    monkeypatch.setattr(*what_helps, lambda _: monkeypatch.undo())
    monkeypatch.setattr(os, "mkdir", Mock(side_effect=FileExistsError(errno.EEXIST, "exists")))
    mounts.create_folder(tmp_path / "new")
    assert (tmp_path / "new").is_dir()


def test_a_file_is_no_folder(tmp_path, monkeypatch):
    create(tmp_path, "run")
    monkeypatch.setattr(mounts, "sleep", Mock())
    with pytest.raises(FileExistsError):
        Job(tmp_path / "run")


def test_forbidden_deletions_warn_once_and_are_made_up_for(tmp_path, monkeypatch, caplog):
    job = Job(tmp_path, keep=1)
    gc.collect()  # a job that an earlier test has dropped then deletes its claim, which must not count here
    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", unlink := Mock(side_effect=OSError(errno.EPERM, "forbidden")))
        job.train(100).finish()
    assert caplog.text.count("Cannot delete") == 1
    assert unlink.call_count < 30

    job.train(150).finish()
    assert steps_in(tmp_path) == [150]


@pytest.mark.parametrize(
    ("kind", "keep", "steps", "is_refused"),
    [
        ("fuse.rclone", 1, 30, True),
        ("fuse.rclone", None, 30, False),
        ("fuse.rclone", 1, 20, False),  # an evaluation
        ("fuse.s3fs", 1, 30, False),
    ],
)
def test_only_a_job_that_deletes_on_rclones_cache_is_refused(tmp_path, monkeypatch, kind, keep, steps, is_refused):
    """A disk can shorten a file, as that cache can. test_rclone.py has the real mount."""
    Job(tmp_path).train(20).finish()
    monkeypatch.setattr(mounts, "read_type", lambda _: kind)

    with pytest.raises(TrainingRefused, match="mode=off, or pass the bucket's URL") if is_refused else nullcontext():
        Job(tmp_path, keep=keep).train(steps).finish()

    assert steps_in(tmp_path)[-1] == (20 if is_refused else steps)
    assert not list(tmp_path.glob(".probe-*"))


@pytest.mark.parametrize("read", READERS[2:])
def test_a_trainers_error_for_a_url_points_to_the_manual(read):
    with pytest.raises(ValueError, match=r'See "Buckets" in docs/checkpoints\.md'):
        read("s3://bucket/run")
    assert "\n## Buckets\n" in (Path(__file__).parents[3] / "docs/checkpoints.md").read_text()
