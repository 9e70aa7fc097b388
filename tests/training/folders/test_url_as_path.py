"""``Path()`` turns a URL into the name of a local folder. That is refused, and what was saved there can be rescued."""

from __future__ import annotations

from pathlib import Path

import pytest

from rdzv_core.worker.checkpoints import find_latest
from rdzv_launcher.worker.refusal import TrainingRefused
from rdzv_training.folders import mounts
from rdzv_training.huggingface.files import latest as huggingface_latest
from rdzv_training.lightning.files import latest as lightning_latest
from tests.training.checkpoints.jobs import Job


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("start", [Job, lightning_latest.latest_checkpoint, huggingface_latest.latest_checkpoint])
@pytest.mark.parametrize("url", ["s3://bucket/run", "gs://bucket", "abfss://data@account/run"])
@pytest.mark.parametrize("convert", [Path, Path.resolve])
def test_a_url_as_a_path_is_refused_before_a_folder_is_created(tmp_path, start, url, convert):
    remedy = "Pass the URL as a string" if start is Job else "Mount the bucket, and pass its path"
    with pytest.raises(TrainingRefused, match=rf"looks like a URL.* {remedy}\. See"):
        start(convert(Path(url)))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "folder", ["run:1/a", "12:30:/run", "llama3:8b/run", "c:/run", "my-run:/a", "sftp:host=lab/run"]
)
@pytest.mark.parametrize("convert", [Path, Path.resolve])
def test_a_job_saves_in_a_folder_with_a_colon(folder, convert):
    assert Job(convert(Path(folder))).train(10).finish()


def test_a_job_saves_in_a_bucket_that_is_mounted_under_such_a_name(monkeypatch):
    monkeypatch.setattr(mounts, "read_type", lambda _: "fuse.s3fs")
    assert Job(Path("gdrive:/run")).train(10).finish()


def test_the_error_says_how_to_rescue_what_was_saved(tmp_path):
    Job("s3/bucket/run").train(20).finish()
    Path("s3").rename("s3:")

    with pytest.raises(TrainingRefused, match=f"move the contents of {tmp_path}/s3:/bucket/run there"):
        Job(Path("s3://bucket/run"))
    assert find_latest(Path("s3://bucket/run"))

    Path("s3:/bucket/run").rename("mounted")
    assert Job("mounted").step == 20
