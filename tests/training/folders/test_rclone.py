"""``Checkpoints`` on a real mount of rclone. A local folder is its bucket."""

from __future__ import annotations

import shutil
import subprocess
from contextlib import nullcontext

import pytest
from rdzv_testing.conformance import eventually

from rdzv_core.kit.servers import spawn
from rdzv_launcher.worker.refusal import TrainingRefused
from tests.training.checkpoints.jobs import Job, steps_in

pytestmark = [pytest.mark.before_release, pytest.mark.needs_rclone]


@pytest.mark.parametrize(
    ("mode", "keep", "is_refused", "steps_left"),
    [
        ("writes", 2, True, [10, 20]),
        ("full", 2, True, [10, 20]),
        ("writes", None, False, [10, 20]),
        ("minimal", 2, False, [40, 50]),
        ("off", 2, False, [40, 50]),
    ],
)
def test_the_loss_of_a_node_leaves_a_checkpoint_in_the_bucket(tmp_path, mode, keep, is_refused, steps_left):
    bucket, mount = tmp_path / "bucket", tmp_path / "gdrive:"  # a mount may be named like a URL
    Job(bucket / "run").train(20).finish()
    mount.mkdir()

    # An hour stands for the upload of a large model.
    cache = [f"--vfs-cache-mode={mode}", "--vfs-write-back=1h", f"--cache-dir={tmp_path}/cache"]
    command = [shutil.which("rclone"), "mount", str(bucket), str(mount), "--config=/dev/null", *cache]
    with spawn(command, directory=tmp_path, output=subprocess.DEVNULL) as rclone:
        try:
            eventually("the mount", mount.is_mount)
            with pytest.raises(TrainingRefused, match="write cache") if is_refused else nullcontext():
                Job(mount / "run", keep=keep).train(50).finish()
        finally:
            rclone.kill()
            subprocess.run(["umount", "--lazy", mount], check=False)

    assert steps_in(bucket / "run") == steps_left
    assert not list(bucket.glob("run/.probe-*"))
