"""What ``Checkpoints`` checks about a URL and about the script's own files, without a server."""

from __future__ import annotations

import shutil
import sys
import traceback
from pathlib import Path
from unittest.mock import Mock
from uuid import uuid4

import pytest
from aiohttp import ClientTimeout

from rdzv_core.worker import TrainingRefused
from rdzv_core.worker.checkpoints import find_latest
from rdzv_launcher.worker import scratch
from rdzv_training.buckets import clients
from rdzv_training.buckets.clients import google, s3, stalls
from rdzv_training.buckets.objects import BucketPath
from rdzv_training.checkpoints import local_files
from tests.training.checkpoints.jobs import Job


@pytest.mark.parametrize("start", [Job, find_latest])
@pytest.mark.parametrize(
    ("url", "words"),
    [
        ("s3://key:hunter2@bucket/run", "no password"),
        ("s3://key:a/hunter2@bucket/run", "no password"),
        ("s3://bucket/run?signature=hunter2", "no password"),
        ("s3://bucket/a::b", "::"),
        ("https://a:hunter2@host/run", "s3://, gs://"),
        ("simplecache::s3://bucket/run", "s3://, gs://"),
        ("file:///run", "must be a path"),
        ("s3://", "like s3://bucket/run"),
        ("s3://bucket//run", "like s3://bucket/run"),
        ("s3://bucket/../run", "like s3://bucket/run"),
        ("s3://bucket/run-*", "like s3://bucket/run"),
        ("s3://bucket/run[1]", "like s3://bucket/run"),
        ("s3://bucket/run/step-000000010-1798919062123456/", "single checkpoint"),
    ],
)
def test_a_bad_url_is_rejected_without_its_secret(start, url, words):
    with pytest.raises(ValueError, match=words) as raised:
        start(url)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(("url", "package"), [("s3://a/run", "s3fs"), ("gs://a/run", "gcsfs"), ("az://a/run", "adlfs")])
def test_a_missing_client_is_named(monkeypatch, url, package):
    monkeypatch.setitem(sys.modules, "fsspec", None)
    for cloud in ("s3", "google", "azure"):
        monkeypatch.delitem(sys.modules, f"{clients.__name__}.{cloud}", raising=False)
    with pytest.raises(ImportError, match=f'pip install "{package}>='):
        Job(url)


@pytest.mark.parametrize(
    ("variables", "configured", "retries"),
    [
        ({}, {}, {"mode": "legacy", "max_attempts": 9}),
        ({}, {"config_kwargs": {"read_timeout": 1}}, {"mode": "legacy", "max_attempts": 9}),
        ({}, {"config_kwargs": {"retries": {"max_attempts": 1}}}, {"max_attempts": 1}),
        ({"AWS_MAX_ATTEMPTS": "1"}, {}, None),
        ({"AWS_RETRY_MODE": "adaptive"}, {}, None),
    ],
)
def test_the_client_retries_unless_the_user_has_chosen(monkeypatch, variables, configured, retries):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert s3.choose_options(configured)["config_kwargs"].get("retries") == retries


@pytest.mark.parametrize(
    ("configured", "timeout"),
    [
        ({}, ClientTimeout(total=None, sock_connect=60, sock_read=60)),
        ({"session_kwargs": {"trust_env": True}}, ClientTimeout(total=None, sock_connect=60, sock_read=60)),
        ({"session_kwargs": {"timeout": ClientTimeout(total=5)}}, ClientTimeout(total=5)),
        ({"requests_timeout": 7}, 7),
    ],
)
def test_gcsfs_watches_its_requests_and_keeps_the_users_settings(configured, timeout):
    session = {"request_class": stalls.WatchedRequest, **configured.get("session_kwargs", {})}
    assert google.choose_options(configured) == {"session_kwargs": session, "requests_timeout": timeout}


class AzureError(Exception):
    def __init__(self, status_code):
        super().__init__("no")
        self.status_code = status_code


@pytest.mark.parametrize(
    ("error", "kind", "reason"),
    [
        (FileNotFoundError("a/run"), FileNotFoundError, "it does not exist"),
        (FileNotFoundError("no such bucket"), FileNotFoundError, "no such bucket"),
        (PermissionError("Access Denied"), PermissionError, "Access Denied"),
        (OSError("Forbidden: b/a/o"), PermissionError, "Forbidden: b/a/o"),
        (AzureError(404), FileNotFoundError, "no"),
        (AzureError(403), PermissionError, "no"),
        (AzureError(503), OSError, "AzureError: no"),
        (OSError("b/a/o/Forbidden: timed out"), OSError, "OSError: b/a/o/Forbidden: timed out"),
        (TimeoutError("at /a?sp=r&sig=hunter2%3D&comp=list"), OSError, "TimeoutError: at /a?sp=r&sig=***&comp=list"),
    ],
)
def test_a_clients_error_becomes_an_os_error_without_a_signature(error, kind, reason):
    path = BucketPath(client=Mock(**{"cat_file.side_effect": error}), key="a/run", url="az://a/run")
    with pytest.raises(OSError, match="Cannot read") as raised:
        path.read_bytes()

    assert (type(raised.value), str(raised.value)) == (kind, f"Cannot read az://a/run: {reason}")
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize("name", ["", "..", "a/b", "s3://a/b", Path("best.pt"), "step-000000010-1798919062123456"])
def test_an_own_file_needs_a_plain_name(tmp_path, name):
    checkpoints = Job(tmp_path).train(10).checkpoints
    for method in (checkpoints.open, checkpoints.copy_latest):
        with pytest.raises(ValueError, match="name"):
            method(name)


def test_a_file_opens_only_in_two_modes_and_a_copy_needs_a_checkpoint(tmp_path):
    checkpoints = Job(tmp_path).checkpoints
    with pytest.raises(ValueError, match="'rb' or 'wb'"):
        checkpoints.open("log", "ab")
    with pytest.raises(ValueError, match="no checkpoint"):
        checkpoints.copy_latest("milestones")


def test_a_failed_write_leaves_the_old_file_and_no_draft(tmp_path):
    checkpoints = Job(tmp_path).checkpoints
    with checkpoints.open("best.pt", "wb") as file:
        file.write(b"old")

    with pytest.raises(KeyError), checkpoints.open("best.pt", "wb") as file:
        file.write(b"half")
        raise KeyError

    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"best.pt": b"old"}


@pytest.mark.parametrize(
    ("has_url", "file_system", "folder", "name", "is_refused"),
    [
        pytest.param(True, "ext4", "out", f"{uuid4().hex}.draft", True, id="a local disk"),
        pytest.param(True, "overlay", "out", f"{uuid4().hex}.draft", True, id="a container"),
        pytest.param(True, "nfs4", "out", f"{uuid4().hex}.draft", False, id="a shared folder"),
        pytest.param(True, "", "out", f"{uuid4().hex}.draft", False, id="an unknown file system"),
        pytest.param(True, "ext4", f"{scratch.PREFIX}0", f"{uuid4().hex}.draft", False, id="within a save"),
        pytest.param(True, "ext4", "out", "metrics.draft", False, id="another file"),
        pytest.param(False, "ext4", "out", f"{uuid4().hex}.draft", False, id="a job on a folder"),
    ],
)
@pytest.mark.parametrize("method", ["open", "copy_latest"])
def test_only_a_draft_on_a_local_disk_is_refused(
    tmp_path, monkeypatch, has_url, file_system, folder, name, is_refused, method
):
    monkeypatch.setattr(local_files, "read_type", lambda _: file_system)
    monkeypatch.setattr(local_files, "_buckets", set())
    if has_url:
        local_files.refuse_beside(Mock())
    (tmp_path / "checkpoint").mkdir()
    (tmp_path / folder).mkdir()
    draft = tmp_path / folder / name

    try:
        draft.write_bytes(b"") if method == "open" else shutil.copytree(tmp_path / "checkpoint", draft)
        error = ""
    except TrainingRefused as refusal:
        error = str(refusal)

    assert (f"checkpoints.{method}(" in error) == is_refused
    assert draft.exists() != is_refused
