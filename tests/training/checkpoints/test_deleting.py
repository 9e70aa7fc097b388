"""What ``Checkpoints`` deletes, and what it must leave."""

from __future__ import annotations

import errno
import gc
import os
import shutil
from contextlib import nullcontext, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from rdzv_core.worker.checkpoints import find_latest
from rdzv_training.checkpoints import deleting, layout
from rdzv_training.checkpoints.layout import Name
from tests.training.checkpoints.jobs import Job, create, steps_in
from tests.training.folders.stale_mount import Entries

NAME = Name(20, 1)


def names(text):
    """``20`` is a save of that step, ``20b`` and ``20c`` are later saves of it, and ``20r`` is from the old recipe."""
    return [Name(int(word[:2]), {"r": 0, "": 1, "b": 2, "c": 3}[word[2:]]) for word in text.split()]


@pytest.mark.parametrize(
    ("complete", "incomplete", "latest", "step", "keep", "obsolete"),
    [
        pytest.param("10 20 30", "", "30", 30, 2, "10", id="the oldest"),
        pytest.param("10 20 30", "", "30", 30, 1, "10 20", id="keep one"),
        pytest.param("10 20 30", "35", "30", 40, None, "35", id="keep all, except a killed save"),
        pytest.param("", "10", "", 10, None, "10", id="keep all, and the first save was killed"),
        pytest.param("30", "10 20", "30", 40, None, "", id="keep all, while older copies arrive"),
        pytest.param("20 30", "10", "30", 30, 2, "10", id="a killed deletion"),
        pytest.param("10 20 20b", "", "20b", 20, 2, "20", id="two saves of a step leave the step before"),
        pytest.param("20 20b", "", "20b", 20, 2, "", id="two saves of the only step"),
        pytest.param("10", "", "10", 20, 1, "", id="the only one stays during the next save"),
        pytest.param("10", "20", "10", 20, 1, "20", id="a killed save replaces nothing"),
        pytest.param("10", "21", "10", 20, 1, "", id="a copy arrives beyond the step"),
        pytest.param("10 20 90", "", "20", 20, 1, "10", id="that copy has arrived"),
        pytest.param("10 20", "", "10", 30, 1, "", id="a replaced worker completes its save"),
        pytest.param("10 20", "15", "", 30, 1, "15", id="the job has no checkpoint of its own"),
        pytest.param("10", "", "20", 20, 1, "", id="the latest was moved away"),
        pytest.param("20 20b", "", "20b", 20, 1, "20", id="a step is saved again"),
        pytest.param("20 20b 20c", "", "20c", 20, 2, "20", id="three saves of a step"),
        pytest.param("20b 20", "", "20b", 20, 1, "20", id="the order of the listing does not matter"),
        pytest.param("20 20b", "", "20", 20, 1, "", id="a replaced worker saves the same step"),
        pytest.param("20", "20b", "20", 20, None, "20b", id="keep all, and a second save of the step was killed"),
        pytest.param("10r 20r 30 40", "25r", "40", 40, 1, "30", id="the old recipe"),
    ],
)
def test_what_is_obsolete(complete, incomplete, latest, step, keep, obsolete):
    chosen = deleting.choose_obsolete(
        complete=names(complete),
        incomplete=names(incomplete),
        latest=max(names(latest), default=None),
        step=step,
        keep=keep,
        can_block_marks=True,
    )
    assert chosen == names(obsolete)


@pytest.mark.parametrize(
    ("complete", "incomplete", "keep", "obsolete"),
    [
        pytest.param("20 30", "10", 2, "10", id="older than all that is kept"),
        pytest.param("10 20 30", "15", 2, "10 15", id="older than all that is kept, with an old checkpoint"),
        pytest.param("10 30", "20", 2, "", id="between the kept"),
        pytest.param("30", "20", 2, "", id="too few are complete"),
        pytest.param("30 30b", "20", 2, "", id="it would replace a second save of one step"),
        pytest.param("30b", "30", 1, "30", id="its step was saved again"),
        pytest.param("30", "30b", 1, "", id="a later save of the latest step"),
        pytest.param("20", "30", 1, "", id="newer than the latest"),
        pytest.param("", "10", 1, "", id="the first save"),
        pytest.param("20 30", "10 35", None, "", id="keep all"),
    ],
)
def test_when_a_killed_save_in_a_bucket_is_obsolete(complete, incomplete, keep, obsolete):
    chosen = deleting.choose_obsolete(
        complete=names(complete),
        incomplete=names(incomplete),
        latest=max(names(complete), default=None),
        step=40,
        keep=keep,
        can_block_marks=False,
    )
    assert chosen == names(obsolete)


@pytest.mark.parametrize(
    "paths",
    [
        "state",
        "ranks-done/",
        "ranks-done/0-of-1",
        "shards/0 ranks-done/1-of-2",
        "state ranks-done/0-of-2/ ranks-done/1-of-2",
        "state ranks-done/0-of-2/ ranks-done/.DS_Store",
    ],
)
@pytest.mark.usefixtures("any_mount")
def test_what_a_killed_save_or_deletion_has_left_is_deleted(tmp_path, paths):
    create(tmp_path / str(NAME), paths)
    deleting.delete_incomplete(tmp_path, NAME)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("marks", ["ranks-done/", "ranks-done/1-of-2", "ranks-done/0-of-2 ranks-done/1-of-2"])
def test_a_save_that_completes_just_before_its_deletion_stays(tmp_path, monkeypatch, marks):
    def list_marks(folder, real=layout.list_marks):
        seen = real(folder)
        create(folder, "ranks-done/0-of-2 ranks-done/1-of-2")
        return seen

    create(tmp_path / str(NAME), f"state {marks}")

    with monkeypatch.context() as patch:
        patch.setattr(layout, "list_marks", list_marks)
        deleting.delete_incomplete(tmp_path, NAME)

    assert find_latest(tmp_path) == tmp_path / str(NAME)


@pytest.mark.parametrize("is_reversed", [False, True], ids=["listed upwards", "listed downwards"])
@pytest.mark.parametrize(("done", "late"), [("0-of-2", "1-of-2"), ("1-of-2", "0-of-2")])
def test_a_late_rank_cannot_complete_a_save_once_its_deletion_has_begun(tmp_path, monkeypatch, is_reversed, done, late):
    """Its job would take the save for complete, and delete its older checkpoints."""
    marks = tmp_path / str(NAME) / "ranks-done"
    was_complete = []

    def then_try_to_mark(remove):
        def call(*arguments, **options):
            remove(*arguments, **options)
            with suppress(FileExistsError, FileNotFoundError):
                (marks / late).touch(exist_ok=False)
            was_complete.append(layout.is_complete(tmp_path, NAME))

        return call

    def scandir(path, real=os.scandir):
        with real(path) as entries:
            return Entries(sorted(entries, key=lambda entry: entry.name, reverse=is_reversed))

    create(marks.parent, f"state ranks-done/{done}")
    gc.collect()  # a job that an earlier test has dropped then deletes its claim, which must not count here

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", scandir)
        patch.setattr(os, "unlink", then_try_to_mark(os.unlink))
        patch.setattr(os, "rmdir", then_try_to_mark(os.rmdir))
        deleting.delete_incomplete(tmp_path, NAME)

    assert set(was_complete) == {False}


@pytest.mark.parametrize("number", [errno.EDQUOT, errno.ENOSPC])
def test_a_killed_save_that_fills_the_storage_is_deleted_before_the_next(tmp_path, monkeypatch, number):
    def mkdir(path, *arguments, real=Path.mkdir, **options):
        if any(tmp_path.glob("*/large")) and not path.exists():
            raise OSError(number, "full")
        real(path, *arguments, **options)

    Job(tmp_path).train(10).finish()
    create(tmp_path / str(NAME), "large ranks-done/1-of-2")
    monkeypatch.setattr(Path, "mkdir", mkdir)

    Job(tmp_path).train(20).finish()

    assert steps_in(tmp_path) == [10, 20]


def test_an_evaluation_during_a_save_deletes_nothing(tmp_path):
    Job(tmp_path, during=lambda _: Job(tmp_path, keep=1).finish(), keep=3).train(30).finish()
    assert steps_in(tmp_path) == [10, 20, 30]


def test_failed_saves_do_not_pile_up(tmp_path):
    Job(tmp_path).train(20).finish()
    for _ in range(3):
        with pytest.raises(ZeroDivisionError):
            Job(tmp_path, during=lambda _: 1 / 0).train(30)
    assert (steps_in(tmp_path), Job(tmp_path).step) == ([10, 20, 30], 20)


def test_the_first_step_makes_up_for_a_clean_up_that_was_stopped(tmp_path):
    Job(tmp_path, keep=None).train(40).finish()
    Job(tmp_path).train(41).checkpoints._saver._background.wait()
    assert steps_in(tmp_path) == [30, 40]


def test_a_copy_that_arrives_during_the_start_survives(tmp_path, caplog):
    source = Job(tmp_path / "elsewhere", every=500).train(500).finish()
    target = tmp_path / "run" / source.name
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("ranks-done"))

    Job(tmp_path / "run").train(30).finish()
    shutil.copytree(source / "ranks-done", target / "ranks-done")

    assert f"Ignoring {target}" in caplog.text
    assert Job(tmp_path / "run").step == 500


def test_a_renamed_checkpoint_is_skipped_and_kept(tmp_path):
    bad = Job(tmp_path).train(30).finish()
    bad.rename(f"{bad}-bad")
    assert Job(tmp_path).step == 20

    Job(tmp_path).train(60).finish()
    assert steps_in(tmp_path) == [30, 50, 60]


@pytest.mark.parametrize("linked", [[""], ["state", "ranks-done"], ["ranks-done"]])
def test_the_target_of_a_link_is_never_deleted(tmp_path, linked):
    base = Job(tmp_path / "base").train(20).finish()
    for entry in linked:
        link = tmp_path / "run" / base.name / entry
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(base / entry)

    Job(tmp_path / "run", during=lambda folder: (folder / "base").symlink_to(base)).train(60).finish()

    assert not (tmp_path / "run" / base.name).exists()
    assert Job(tmp_path / "base").step == 20


@pytest.mark.parametrize("linked", ["", "state", "ranks-done"])
def test_a_link_into_the_running_save_of_another_job_is_deleted_without_its_target(tmp_path, linked):
    base = tmp_path / "base"
    create(base, "state ranks-done/0-of-2")
    link = tmp_path / "run" / str(NAME) / linked
    link.parent.mkdir(parents=True)
    link.symlink_to(base / linked)

    deleting.delete_incomplete(tmp_path / "run", NAME)

    assert not list((tmp_path / "run").iterdir())
    assert sorted(path.name for path in base.rglob("*")) == ["0-of-2", "ranks-done", "state"]


def test_two_jobs_leave_each_others_new_checkpoints_and_warn_once(tmp_path, caplog):
    first, second = Job(tmp_path, keep=1), Job(tmp_path, keep=1, every=7)
    first.train(10).finish()
    assert "Another job" not in caplog.text

    second.train(21).finish()
    assert steps_in(tmp_path) == [10, 21]
    assert caplog.text.count("Another job saves") == 1


def test_a_failed_deletion_is_logged_and_repeated(tmp_path, monkeypatch, caplog):
    job = Job(tmp_path, keep=1)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", Mock(side_effect=OSError(errno.EBUSY, "in use")))
        job.train(20).finish()
    assert "in use" in caplog.text

    job.train(30).finish()
    assert steps_in(tmp_path) == [30]


@pytest.mark.parametrize(("number", "is_kept"), [(errno.EACCES, True), (errno.EPERM, False)])
def test_a_protected_folder_keeps_its_files_but_a_mount_without_rmdir_does_not(tmp_path, monkeypatch, number, is_kept):
    create(tmp_path / str(NAME), "model/weights ranks-done/0-of-1")
    monkeypatch.setattr(os, "rmdir", Mock(side_effect=OSError(number, "refused")))

    with pytest.raises(PermissionError) if is_kept else nullcontext():
        deleting.delete_complete(tmp_path, NAME)

    assert (tmp_path / str(NAME) / "model/weights").exists() == is_kept
