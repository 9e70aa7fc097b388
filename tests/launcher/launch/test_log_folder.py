"""The wrapper that makes the workers' error files absolute."""

from __future__ import annotations

import os
import pickle
from types import SimpleNamespace

import pytest

pytestmark = pytest.mark.needs_torch


@pytest.fixture
def logs(tmp_path, monkeypatch):
    from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs

    monkeypatch.chdir(tmp_path)
    return DefaultLogsSpecs(log_dir="logs")


def error_file_of(logs) -> str:
    envs = {0: {}}
    logs.reify(envs)
    return envs[0]["TORCHELASTIC_ERROR_FILE"]


def test_logs_specs_stay_picklable_with_absolute_error_files(logs):
    from rdzv_launcher.launch.log_folder import absolute_error_files

    with absolute_error_files(SimpleNamespace(logs=logs)):
        assert os.path.isabs(error_file_of(logs))
        assert pickle.loads(pickle.dumps(logs)).root_log_dir == logs.root_log_dir


def test_logs_specs_without_a_folder_are_not_wrapped(logs, monkeypatch):
    from rdzv_launcher.launch.log_folder import absolute_error_files

    monkeypatch.setattr(type(logs), "root_log_dir", None)
    with absolute_error_files(SimpleNamespace(logs=logs)):
        assert "reify" not in vars(logs)
