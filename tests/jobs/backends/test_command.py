"""A job that loses a node, over each store. Only here the launchers are the command, and not forks."""

from __future__ import annotations

import pytest

from tests.jobs.scenarios import replace_a_killed_node
from tests.tiers import before_release

pytestmark = [pytest.mark.needs_torch, pytest.mark.timeout(240)]


@pytest.mark.parametrize(
    "job_over_any_store", ["redis", before_release("etcd-v3"), before_release("rdzv-c10d")], indirect=True
)
def test_the_command_torchrun_replaces_a_killed_node(job_over_any_store, end):
    replace_a_killed_node(job_over_any_store, end, fork_server=None, worker="alone")


@pytest.mark.parametrize("job_over_any_store", ["etcd-v3", "rdzv-c10d"], indirect=True)
def test_a_killed_node_is_replaced_and_the_job_ends_well(job_over_any_store, end):
    replace_a_killed_node(job_over_any_store, end, worker="alone")
