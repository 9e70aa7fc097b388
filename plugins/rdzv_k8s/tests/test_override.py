"""A static command meets on the API server through ``RDZV_OVERRIDE``."""

from __future__ import annotations

import pytest

from tests.jobs.launcher import WORKERS, Job
from tests.jobs.queries import wait_for_world

pytestmark = [pytest.mark.needs_torch, pytest.mark.exhaustive]


def test_a_static_command_survives_the_loss_of_node_0(server, namespace, forks, tmp_path):
    variables = {"RDZV_OVERRIDE": f"k8s://{server.endpoint}", "RDZV_SERVICE_ACCOUNT": str(namespace.account())}
    with Job(folder=tmp_path, backend="", endpoint="", nnodes="2", fork_server=forks, patience=180) as job:

        def start(name: str, rank: int):
            options = ["--nnodes=2", f"--node_rank={rank}", "--master_addr=node0.invalid", "--local_addr=127.0.0.1"]
            program = [str(WORKERS / "like_nccl.py"), f"--folder={tmp_path}", "--steps=300", "--save=0"]
            return job.run(name, ["torchrun", *options, *program], RDZV_RUN_ID="train", **variables)

        first, _ = start("first", 0), start("other", 1)
        wait_for_world(job, 2, "first", "other")
        first.kill()
        start("new", 0)
        job.expect_to_end_well("new", "other")
