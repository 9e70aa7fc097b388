"""The recipes with a URL, under torchrun on Redis. Two nodes and a spare share no folder."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from rdzv_redis import RedisServer

from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import CONF
from tests.s3 import NEEDS_S3
from tests.tiers import before_release

pytestmark = [*NEEDS_S3, pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(900)]

RECIPES = Path(__file__).parents[3] / "examples" / "recipes"


@pytest.fixture(scope="module")
def forks():
    with ForkServer(["s3fs", "torch._dynamo", "torch.distributed.fsdp", "torch.distributed.checkpoint"]) as server:
        yield server


@pytest.fixture
def redis(bucket_server):
    with RedisServer() as server:
        yield server


def start_node(job):
    name = f"node-{len(job.nodes)}"
    (own_folder := job.folder / f"disk-of-{name}").mkdir()
    job.start(name, TMPDIR=str(own_folder))


def last_weights(job):
    steps = [line for node in job.nodes.values() for line in node.progress("step") if line["step"] == 60]
    return max(steps, key=lambda line: line["at"])["weights"]


def kill_rank_0(job):
    def lives_as_rank_0(node):
        return node.process.poll() is None and [line["rank"] for line in node.progress("begun")[-1:]] == [0]

    start_node(job)  # a spare
    [node] = filter(lives_as_rank_0, job.nodes.values())
    node.kill()
    return node


@pytest.mark.parametrize("recipe", [before_release("ddp"), "fsdp2"])
def test_a_recipe_ends_with_the_same_weights_after_three_kills(make_job, forks, redis, bucket, link, tmp_path, recipe):
    def start(place, stops):
        job = make_job("2", backend="redis", endpoint=redis.endpoint, worker="recipe_at", fork_server=forks)
        job.max_restarts, job.patience = 3, 300
        job.conf = {**CONF, "keep_alive_interval": 20, "exit_timeout": 0.5}
        job.arguments = [str(RECIPES / f"{recipe}.py"), place, str(stops)]
        job.environment = {
            "PET_RUN_PATH": "1",
            "PET_START_METHOD": "fork",
            "GLOO_SOCKET_IFNAME": "lo",
            **link.variables,
        }
        start_node(job)
        start_node(job)
        return job

    for stop in ("step-25", "write-40"):
        (tmp_path / stop).touch()
    link.hold(r"PUT \S+/step-000000050-\d+/model.pt")
    calm = start(str(tmp_path / "shared"), tmp_path / "no stops")
    job = start(bucket.url, tmp_path)

    killed = []
    for stop in ("step-25", "write-40"):
        job.wait(lambda stop=stop: any(node.progress(stop) for node in job.nodes.values()), stop)
        killed.append(kill_rank_0(job))
    job.wait(lambda: link.is_holding, "the upload")
    killed.append(kill_rank_0(job))
    link.release()

    survivors = [node.name for node in job.nodes.values() if node not in killed]
    job.expect_to_end_well(*survivors)
    calm.expect_to_end_well()
    assert last_weights(job) == last_weights(calm)
    assert bucket.list_complete_steps()[-1] == 60

    said = "".join(node.log() for node in job.nodes.values())
    assert f"Resuming after step 30 from {bucket.url}" in said
    assert f"Resuming after step 40 from {bucket.url}" in said
    downloads = re.findall(r"Download done: .* from (\S+) in", said)
    assert {Path(url).suffix for url in downloads} == {".pt"}, "no worker fetches a whole checkpoint"
    assert not [path for name in survivors for path in job.folder.glob(f"disk-of-{name}/**/step-*")]
