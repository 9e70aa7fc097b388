"""Which logs of old rounds are deleted or cut."""

from __future__ import annotations

import errno
import shutil
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from rdzv_engine.machine.state.report import Evidence
from rdzv_launcher.private_torch.agent import printed_logs
from rdzv_launcher.supervisor.error_files import read_error_file
from rdzv_launcher.supervisor.logs import KEPT_BYTES, cut_temporary_logs, describe_full_folder, prune_temporary_logs
from rdzv_launcher.supervisor.worker_failures import _judge_exceptions, describe_failure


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


@pytest.mark.parametrize(("root", "is_cut"), [("tmp/torchelastic_a1b2_c3d", True), ("tmp/logs", False)])
def test_only_temporary_logs_are_truncated_to_their_tail(tmp_path, monkeypatch, root, is_cut):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    log = tmp_path / root / "job_x/attempt_0/0/stderr.log"
    log.parent.mkdir(parents=True)
    text = "".join(f"step {step}\n" for step in range(20_000))
    log.write_text(text)
    cut_temporary_logs([str(log), str(log.with_name("gone.log"))])
    assert log.read_text() == (text[-KEPT_BYTES:] if is_cut else text)


@pytest.mark.parametrize(
    ("total", "free", "is_full"),
    [(10**9, 0, True), (10**9, 10**6, False), pytest.param(0, 0, False, id="a mount that tells no size")],
)
def test_full_log_folder_is_reported_with_its_path(tmp_path, monkeypatch, total, free, is_full):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=total, free=free))
    assert (f"{tmp_path} is full" in describe_full_folder(str(tmp_path / "error.json"))) == is_full
    assert not describe_full_folder("/dev/null")


@pytest.mark.parametrize(("free", "evidence"), [(0, Evidence.UNEXPLAINED), (10**6, Evidence.HIDDEN)])
def test_an_exit_without_an_exception_is_unexplained_in_a_full_folder(tmp_path, monkeypatch, free, evidence):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=10**9, free=free))
    failure = describe_failure(0, 1, str(tmp_path / "error.json"), records_exceptions=True)
    assert failure.evidence is evidence


@pytest.mark.needs_torch
@pytest.mark.parametrize(("encoding", "is_printed"), [("utf-8", True), ("ascii", False)])
def test_printed_logs_excludes_a_log_that_torch_failed_to_tail(tmp_path, encoding, is_printed):
    from torch.distributed.elastic.multiprocessing.tail_log import TailLog

    (log := tmp_path / "stderr.log").write_text("loss: 0.5 ± 0.1\n")
    with (tmp_path / "output").open("w", encoding=encoding) as output:
        tail = TailLog("worker", {0: str(log)}, output).start()
        tail.stop()
    agent = SimpleNamespace(_pcontext=SimpleNamespace(_tail_logs=[tail]))
    assert printed_logs(agent) == [str(log)] * is_printed


def test_old_logs_are_deleted_in_the_round_after_an_error_of_their_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    run = tmp_path / "torchelastic_a1b2_c3d/job_x"
    for number in range(15):
        (run / f"attempt_{number}/0").mkdir(parents=True)
    error_file = str(run / "attempt_14/0/error.json")

    error = OSError(errno.EIO, "Input/output error")
    with patch.object(Path, "iterdir", side_effect=error), patch.object(Path, "glob", side_effect=error):
        prune_temporary_logs(error_file)
    assert len(list(run.iterdir())) == 15

    prune_temporary_logs(error_file)
    assert len(list(run.iterdir())) == 10


def test_exception_is_judged_although_the_file_beside_it_cannot_be_looked_up(tmp_path):
    error_file = tmp_path / ("e" * 255)  # a name with a suffix is too long
    error_file.write_text('{"message": {"message": "ValueError: bad batch"}}')
    evidence, _ = _judge_exceptions(list(read_error_file(str(error_file)).exceptions), str(error_file))
    assert evidence is Evidence.OWN_ERROR
