"""A run id with a slash is refused only if torch cannot make its log folder."""

from __future__ import annotations

import importlib.util
import os
from contextlib import nullcontext

import pytest

from rdzv_core.options import OptionError
from rdzv_launcher.launch.arguments import refuse_slash
from rdzv_launcher.private_torch import agent

if importlib.util.find_spec("torch") is not None:
    from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs
    from torch.distributed.launcher import LaunchConfig

pytestmark = pytest.mark.needs_torch


def launch_with(monkeypatch, logs):
    config = LaunchConfig(min_nodes=1, max_nodes=1, nproc_per_node=1, logs_specs=logs)
    monkeypatch.setattr(agent, "_find", lambda kind: config)


@pytest.mark.parametrize(
    ("run_id", "log_dir", "works"),
    [
        ("model", "logs", True),
        ("team/model", "logs", False),
        ("model/", "logs", False),
        ("known/model", "logs", True),
        ("known/team/model", "logs", False),
        ("./model", "logs", True),
        ("{here}/model", "logs", True),
        ("{here}/team/model", "logs", False),
        ("team/model", os.devnull, True),
    ],
)
def test_a_run_id_is_refused_exactly_if_torch_fails_on_it(monkeypatch, tmp_path, run_id, log_dir, works):
    monkeypatch.chdir(tmp_path)
    os.makedirs("logs/known")
    run_id = run_id.format(here=tmp_path)
    logs = DefaultLogsSpecs(log_dir)
    launch_with(monkeypatch, logs)

    with nullcontext() if works else pytest.raises(OptionError, match="cannot have a slash"):
        refuse_slash(run_id)
    with nullcontext() if works else pytest.raises(FileNotFoundError):
        logs.reify({0: {"TORCHELASTIC_RUN_ID": run_id}})


def test_no_log_folder_is_assumed_without_a_launcher_or_with_a_plugin_for_logs(monkeypatch, tmp_path):
    assert agent.default_log_root() is None

    class OwnLayout(DefaultLogsSpecs):
        pass

    launch_with(monkeypatch, OwnLayout(str(tmp_path)))
    assert agent.default_log_root() is None
