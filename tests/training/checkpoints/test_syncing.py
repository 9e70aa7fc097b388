"""A checkpoint is on the disk before an older one is deleted."""

from __future__ import annotations

import ctypes
import errno
import os
import subprocess
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest
from rdzv_testing.conformance import eventually

from rdzv_core.kit.servers import spawn
from rdzv_core.worker.checkpoints import Checkpoints, find_latest
from rdzv_training.checkpoints import syncing
from tests.training.checkpoints.jobs import Job, create, on_ranks, steps_in


@pytest.fixture
def patch(monkeypatch):
    """Replace a function, but only for the threads of this test.

    An earlier test that has not called ``finish()`` may still sync its checkpoint in the background.
    """
    earlier_threads = set(threading.enumerate()) - {threading.current_thread()}

    def replace(module, name, fake):
        real = getattr(module, name)

        def call(*arguments, **keywords):
            function = real if threading.current_thread() in earlier_threads else fake
            return function(*arguments, **keywords)

        monkeypatch.setattr(module, name, call)

    return replace


@pytest.fixture
def synced(patch):
    paths = []
    patch(os, "fsync", lambda descriptor: paths.append(Path(os.readlink(f"/proc/self/fd/{descriptor}"))))
    return paths


def save_late_shards(root, world, steps):
    """The other ranks write only when rank 0 has its mark. Return the last checkpoint."""

    def train(rank):
        def write(folder):
            if rank:
                eventually("rank 0's mark", (folder / f"ranks-done/0-of-{world}").exists)
            (folder / f"rank-{rank}").mkdir()
            (folder / f"rank-{rank}/shard").write_text("weights")

        checkpoints = Checkpoints(root, write, every=1, keep=1)
        for step in steps:
            checkpoints.after_step(step)
        checkpoints.finish()
        return checkpoints.latest

    (latest,) = {rank.result() for rank in on_ranks(world, train)}
    return latest


def test_each_file_is_synced_once_or_twice_even_without_syncfs(tmp_path, synced, patch):
    patch(ctypes, "CDLL", lambda *_, **__: object())

    latest = save_late_shards(tmp_path, world=8, steps=[1])

    assert {synced.count(path) for path in (tmp_path, *tmp_path.rglob("*"))} == {1, 2}
    assert synced.index(latest / "rank-0/shard") < synced.index(latest / "ranks-done/0-of-8")


@pytest.mark.parametrize(("number", "uses_fsync"), [(0, False), (errno.ENOSYS, False), (errno.ENOSPC, True)])
def test_after_an_error_of_syncfs_the_own_files_decide(tmp_path, synced, patch, number, uses_fsync):
    syncfs = Mock(return_value=-1 if number else 0)
    patch(ctypes, "CDLL", lambda *_, **__: Mock(syncfs=syncfs))
    patch(ctypes, "get_errno", lambda: number)
    create(tmp_path, "shard")

    syncing.sync_part(tmp_path, rank=1)

    syncfs.assert_called_once()
    assert (tmp_path / "shard" in synced) == uses_fsync


def test_the_start_syncs_nothing_because_no_pause_covers_it(tmp_path, synced):
    Job(tmp_path)
    assert synced == []


@pytest.mark.parametrize(
    ("failing", "number"),
    [("*/state", errno.EIO), ("*/state", errno.EACCES), ("*/state", errno.EINVAL), ("step-*", errno.EIO)],
)
@pytest.mark.usefixtures("any_mount")
def test_a_save_whose_sync_fails_does_not_count(tmp_path, patch, failing, number):
    def fsync(descriptor):
        if Path(os.readlink(f"/proc/self/fd/{descriptor}")).match(failing):
            raise OSError(number, "broken")

    job = Job(tmp_path)
    patch(os, "fsync", fsync)

    with pytest.raises(OSError, match="broken") as raised:
        job.train(10)

    assert Path(raised.value.filename).match(failing)
    assert find_latest(tmp_path) is None


def test_a_sync_follows_no_link_and_leaves_no_descriptor_open(tmp_path, synced):
    create(tmp_path, "save/shard dataset/sample")
    (tmp_path / "save/file").symlink_to(tmp_path / "dataset/sample")
    (tmp_path / "save/folder").symlink_to(tmp_path / "dataset")

    syncing.sync_part(tmp_path / "save", rank=0)

    assert synced == [tmp_path / "save/shard", tmp_path / "save"]
    open_files = [Path(os.path.realpath(path)) for path in Path("/proc/self/fd").iterdir()]
    assert not [path for path in open_files if path.is_relative_to(tmp_path)]


def test_nothing_is_deleted_while_the_newer_checkpoint_cannot_be_synced(tmp_path, patch):
    def sync_only_the_older(folder):
        if folder != older:
            raise OSError(errno.EIO, "broken")

    older = Job(tmp_path).train(10).finish()
    patch(syncing, "sync_checkpoint", sync_only_the_older)

    for steps in (20, 30):  # the second start resumes from that checkpoint
        with pytest.raises(OSError, match="broken"):
            Job(tmp_path, keep=1).train(steps).finish()

    assert steps_in(tmp_path) == [10, 20]


def test_the_sync_of_a_checkpoint_fails_if_a_file_cannot_be_opened(tmp_path, patch):
    create(tmp_path, "state")
    patch(os, "open", Mock(side_effect=OSError(errno.EIO, "broken")))
    with pytest.raises(OSError, match="broken"):
        syncing.sync_checkpoint(tmp_path)


def test_a_mark_is_never_created_twice(tmp_path):
    syncing.create_empty_file(tmp_path / "0-of-1")
    with pytest.raises(FileExistsError):
        syncing.create_empty_file(tmp_path / "0-of-1")


def test_a_file_system_that_cannot_sync_folders_works(tmp_path, patch):
    def fsync(descriptor):
        if os.path.isdir(descriptor):
            raise OSError(errno.EINVAL, "only files")

    patch(os, "fsync", fsync)
    Job(tmp_path).train(30).finish()
    assert steps_in(tmp_path) == [20, 30]


@pytest.mark.exhaustive
@pytest.mark.needs_fuse
def test_a_fuse_mount_gets_an_fsync_for_each_new_file_before_a_deletion(tmp_path):
    create(tmp_path, "disk/calls mount/")
    disk, mount = tmp_path / "disk", tmp_path / "mount"
    script = Path(__file__).parents[3] / "benchmarks/support/slow_mount.py"

    command = ["/usr/bin/python3", "-I", str(script), str(disk), str(mount), "0"]
    with spawn(command, directory=tmp_path, output=subprocess.DEVNULL) as server:
        try:
            eventually("the mount", mount.is_mount)
            latest = save_late_shards(mount, world=3, steps=[1, 2])
        finally:
            server.terminate()

    before_deletion, deletion, _ = (disk / "calls").read_text().partition("unlink /step-000000001")
    files = [path.relative_to(disk) for path in (disk / latest.name).rglob("*") if path.is_file()]
    assert deletion
    assert len(files) == 6
    assert [file for file in files if f"fsync /{file}\n" not in before_deletion] == []
