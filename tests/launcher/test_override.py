"""What ``RDZV_OVERRIDE`` and its companions make of a launcher's parameters. ``test_launchers.py`` has the jobs."""

from __future__ import annotations

import logging
from types import SimpleNamespace

import pytest

from rdzv_core import rendezvous_handler_registry
from rdzv_core.options import OptionError
from rdzv_core.torchrun.launch import schedulers
from rdzv_core.torchrun.launch.override import read_override

pytestmark = pytest.mark.needs_torch

STORE = {"RDZV_OVERRIDE": "redis://127.0.0.1:1"}
NAMED = {**STORE, "RDZV_RUN_ID": "mine"}
POD = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "POD_NAMESPACE": "team"}


@pytest.fixture(autouse=True)
def _outside_any_pod(monkeypatch, tmp_path):
    monkeypatch.setattr(schedulers, "NAMESPACE_FILE", tmp_path / "namespace")


def typed(backend="c10d", run_id="none", nodes=(2, 2), endpoint="algo-1:29500", **config):
    sizes = {"min_nodes": nodes[0], "max_nodes": nodes[1]}
    return SimpleNamespace(backend=backend, endpoint=endpoint, run_id=run_id, local_addr=None, config=config, **sizes)


@pytest.mark.parametrize(
    ("value", "backend", "endpoint"),
    [
        ("rediss://store:6380/2", "redis", "rediss://store:6380/2"),
        (" '/shared/rdzv'\r", "folder", "/shared/rdzv"),
        ("k8s://", "k8s", "k8s://"),
        ("rdzv-c10d://a:1,b:1", "c10d", "rdzv-c10d://a:1,b:1"),
        ("c10d", "c10d", "algo-1:29500"),
        ("rdzv-c10d", "c10d", "algo-1:29500"),
    ],
)
def test_the_variable_takes_the_endpoints_of_the_command(value, backend, endpoint):
    ours = read_override(typed(), {**NAMED, "RDZV_OVERRIDE": value, "RDZV_ENDPOINT": "theirs:1"}).parameters
    assert (ours.backend, ours.endpoint) == (backend, endpoint)


@pytest.mark.parametrize(
    ("params", "variables", "said"),
    [
        (typed(), {"RDZV_OVERRIDE": " "}, ""),
        (typed(), {**NAMED, "TORCHELASTIC_RUN_ID": "mine", "LOCAL_RANK": "0"}, ""),
        (typed(nodes=(1, 1)), {**NAMED, "RDZV_NNODES": "1:4"}, "this job has one node"),
        (typed("etcd-v2"), NAMED, "asks for the backend 'etcd-v2'"),
    ],
)
def test_other_launchers_are_left_alone(params, variables, said, caplog):
    with caplog.at_level(logging.INFO, "rdzv_core"):
        assert read_override(params, variables) is None
    assert [said in message for message in caplog.messages] == [True] * bool(said)


@pytest.mark.parametrize(
    ("given", "variables", "run_id"),
    [
        ("a1b2c3d4", {"RDZV_RUN_ID": "mine", "SLURM_JOB_ID": "7"}, "mine"),
        ("typed", {"SLURM_JOB_ID": "7"}, "typed"),
        ("none", {"SLURM_JOB_ID": "7", "JOB_NAME": "other"}, "slurm-7"),
        ("none", {"SKYPILOT_TASK_ID": "sky-managed-1", "SLURM_JOB_ID": "7"}, "skypilot-sky-managed-1"),
        ("none", {"TRAINING_JOB_NAME": "bert-3"}, "sagemaker-bert-3"),
        ("none", {**POD, "JOB_NAME": "train", "JOB_UID": "0f3c"}, "kubernetes-train-0f3c"),
        ("none", {**POD, "JOB_NAME": "train"}, "kubernetes-team-train"),
        ("none", {**POD, "HOSTNAME": "bert-2-13", "JOB_COMPLETION_INDEX": "13"}, "kubernetes-team-bert-2"),
        ("none", {"RDZV_OVERRIDE": "c10d", "SLURM_JOB_ID": "7"}, "none"),  # its nodes may be several Slurm jobs
    ],
)
def test_the_run_id_is_the_users_or_the_launchers_or_the_schedulers(given, variables, run_id):
    assert read_override(typed(run_id=given), {**STORE, **variables}).parameters.run_id == run_id


@pytest.mark.parametrize(
    ("variables", "named"),
    [
        (STORE, "Set RDZV_RUN_ID"),
        ({**STORE, "MASTER_ADDR": "algo-1", "JOB_NAME": "of-jenkins", "RDZV_ID": "theirs"}, "Set RDZV_RUN_ID"),
        ({**STORE, **POD, "HOSTNAME": "train-worker-0"}, "Set RDZV_RUN_ID"),
        ({**STORE, "RDZV_RUN_ID": "$(JOB_NAME)"}, "not expanded"),
        ({**NAMED, "RDZV_OVERRIDE": "1"}, "BACKEND://HOST:PORT"),
        ({**NAMED, "RDZV_OVERRIDE": "user:secret@store:6379"}, "BACKEND://HOST:PORT"),
        *(({**NAMED, "RDZV_NNODES": wrong}, "RDZV_NNODES is") for wrong in ("0", "3:2", "2-4", "2:")),
        *(({**NAMED, "RDZV_MAX_RESTARTS": wrong}, "RDZV_MAX_RESTARTS is") for wrong in ("-1", "many")),
    ],
)
def test_a_variable_that_cannot_work_is_refused(variables, named):
    with pytest.raises(OptionError, match=named) as refusal:
        read_override(typed(), variables)
    assert "secret" not in str(refusal.value)


@pytest.mark.parametrize(
    ("config", "variables", "kept"),
    [
        ({}, {}, {"placement": "hint", "rank_hint": 3}),
        ({}, {"RDZV_PLACEMENT": "stable"}, {}),
        ({}, {"RDZV_RANK_HINT": "1"}, {"placement": "hint"}),
        ({"placement": "stable", "is_host": "1", "read_timeout": "600"}, {}, {"placement": "stable"}),
        ({"join_timeout": "9"}, {"RDZV_JOIN_TIMEOUT": "1h", "RDZV_PLACEMENT": "sorted"}, {}),
        (
            {"placement": "stable", "is_host": "1"},
            {"RDZV_OVERRIDE": "c10d"},
            {"placement": "stable", "is_host": "1", "allow_default_run_id": True},
        ),
    ],
)
def test_the_node_rank_is_a_hint_and_variables_win_over_typed_options(config, variables, kept, caplog):
    assert read_override(typed("static", rank=3, **config), {**NAMED, **variables}).parameters.config == kept
    assert not caplog.messages


def test_an_option_that_torch_ignores_does_not_end_the_launch(caplog):
    assert read_override(typed(init_timeout="5", timeout=900), NAMED).parameters.config == {"timeout": 900}
    assert ["init_timeout" in message for message in caplog.messages] == [True]


def test_the_summary_has_all_changes_and_no_password():
    variables = {**NAMED, "RDZV_OVERRIDE": "redis://me:secret@store", "RDZV_NNODES": "1:4", "RDZV_MAX_RESTARTS": "9"}
    override = read_override(typed(), variables)
    assert (override.parameters.min_nodes, override.parameters.max_nodes, override.max_restarts) == (1, 4, 9)
    assert override.summary == (
        "RDZV_OVERRIDE replaces torch's c10d at algo-1:29500 with rdzv-core's redis at redis://***@store: "
        "run id 'mine' (from RDZV_RUN_ID), RDZV_NNODES=1:4, RDZV_MAX_RESTARTS=9."
    )


def test_the_entry_point_of_the_core_is_no_backend():
    assert not [name for name in rendezvous_handler_registry.names() if "override" in name]
