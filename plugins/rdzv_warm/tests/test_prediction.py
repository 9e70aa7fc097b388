"""With ``--virtual-local-rank``, a standby gets the variables that this version of torch gives a worker."""

from __future__ import annotations

import sys
from typing import Any
from unittest.mock import Mock

import pytest
from rdzv_warm.agent import _predict_command

pytestmark = pytest.mark.needs_torch

METHOD = "torch.distributed.elastic.agent.server.local_elastic_agent.LocalElasticAgent._set_local_rank_env"
SPEC = Mock(entrypoint=sys.executable, args=("train.py",), local_world_size=2, virtual_local_rank=True)


@pytest.mark.parametrize(
    ("of_torch", "expected"),
    [
        pytest.param({"CUDA_VISIBLE_DEVICES": "1"}, ("1", "4,6"), id="torch 2.13"),
        pytest.param({"CUDA_VISIBLE_DEVICES": "6", "HIP_VISIBLE_DEVICES": "6"}, ("6", "6"), id="torch 2.16"),
    ],
)
def test_torch_chooses_the_gpu(monkeypatch, of_torch: dict[str, str], expected: tuple[str, str]):
    def set_variables(_agent: Any, variables: dict[str, str], local_rank: int, spec: Any) -> None:
        assert (local_rank, spec) == (1, SPEC)
        variables.update(of_torch)

    monkeypatch.setenv("HIP_VISIBLE_DEVICES", "4,6")
    monkeypatch.setattr(METHOD, set_variables, raising=False)
    environment = _predict_command(SPEC, 1, set()).environment
    assert (environment["CUDA_VISIBLE_DEVICES"], environment["HIP_VISIBLE_DEVICES"]) == expected


@pytest.mark.parametrize("method", [None, Mock(side_effect=ValueError("too few GPUs"))], ids=["changed", "raises"])
def test_a_torch_that_does_not_tell_is_only_a_warning(monkeypatch, caplog, method: Mock | None):
    monkeypatch.setattr(METHOD, method, raising=False)
    _predict_command(SPEC, 1, set())
    assert "Cannot predict the GPU of local rank 1" in caplog.text
