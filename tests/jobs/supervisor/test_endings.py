"""How a job ends, or is refused, with torch's real agent. Versions of torch differ here: ``make test-torch``."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from rdzv_redis import RedisServer

from tests.jobs.launcher import PATIENCE, MakeJob, python_path
from tests.jobs.queries import history

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(240)]

JOBS = Path(__file__).parents[1]


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    with RedisServer() as server:
        yield server.endpoint


@pytest.fixture
def make(make_job: MakeJob, endpoint: str) -> MakeJob:
    return partial(make_job, backend="redis", endpoint=endpoint, worker="alone")


def outcomes(endpoint: str, run_id: str) -> set[str]:
    return {event["outcome"] for event in history(endpoint, run_id, "redis") if event["event"] == "run_closed"}


def test_a_failed_job_ends_on_all_nodes_with_the_cause(make, endpoint):
    job = make("2")
    other = job.start("a")
    job.start("b", "--fail-at=3")
    assert job.statuses() == {"a": 1, "b": 1}
    assert outcomes(endpoint, job.run_id) == {"failed"}
    assert "exited with status 1" in other.log()


@pytest.mark.parametrize(
    ("flags", "stderr"),
    [
        ({"PET_LOCAL_RANKS_FILTER": "0", "PET_TEE": "3"}, "in a file"),
        ({"PET_REDIRECTS": "2"}, "in a file"),
        ({"PET_LOCAL_RANKS_FILTER": "0"}, "discarded"),
        ({"PET_LOCAL_RANKS_FILTER": "1", "PET_TEE": "3"}, "printed"),
    ],
)
def test_the_last_line_says_where_a_hidden_traceback_is(make, flags, stderr):
    program = "import os; assert os.environ['LOCAL_RANK'] == '0', 'sample 17 has no label'"
    job = make("1", worker="snippet", arguments=[program], workers_per_node=2)
    node = job.start("a", **flags)
    assert job.statuses() == {"a": 1}

    [last_line] = re.findall("ERROR Failed: .*", node.log())
    files = re.findall(r"See (.*) for the stderr of rank 1", last_line)
    assert ["sample 17 has no label" in Path(file).read_text() for file in files] == [True] * (stderr == "in a file")
    assert ("add --tee=2" in last_line) == (stderr == "discarded")


@pytest.mark.before_release
def test_a_worker_that_is_stuck_in_the_kernel_fails_the_job(make, endpoint):
    from torch.distributed.elastic.agent.server import local_elastic_agent

    if not hasattr(local_elastic_agent, "read_proc_state"):
        pytest.skip("this torch does not look for stuck workers")
    job = make("2")
    other = job.start("a")
    job.start("b", PYTHONPATH=str(JOBS / "stuck"), TORCHELASTIC_UNINTERRUPTIBLE_STATE_TIMEOUT="0.2")
    assert job.statuses() == {"a": 1, "b": 1}
    assert outcomes(endpoint, job.run_id) == {"failed"}
    assert "stuck in the kernel" in other.log()


RETRY = """
import sys
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.launcher.api import LaunchConfig, elastic_launch

def try_each(program, *others):
    config = LaunchConfig(1, 1, 1, run_id=f"{len(others)}-left", max_restarts=0, rdzv_backend="redis")
    config.rdzv_endpoint = sys.argv[1]
    try:
        elastic_launch(config, program)()
    except ChildFailedError:
        try_each(*others)

try_each("false", "false", "true")
"""


@pytest.mark.before_release
def test_a_job_that_starts_in_an_except_block_has_its_own_outcome(endpoint):
    subprocess.run([sys.executable, "-c", RETRY, endpoint], check=True, timeout=2 * PATIENCE)
    assert [outcomes(endpoint, f"{left}-left") for left in (2, 1, 0)] == [{"failed"}, {"failed"}, {"success"}]


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("remedy", "status"),
    [
        ([], 1),
        pytest.param(["--rdzv-id=another"], 0, marks=pytest.mark.exhaustive),
        pytest.param(["--standalone", "--nnodes=1"], 0, marks=pytest.mark.exhaustive),
    ],
)
def test_a_torchrun_that_a_worker_starts_does_not_join_the_workers_job(make, endpoint, remedy, status):
    job = make("1", worker="evaluate")
    node = job.start("a", *remedy, PET_RDZV_BACKEND="redis", PET_RDZV_ENDPOINT=endpoint, PET_RDZV_ID=job.run_id)
    assert job.statuses() == {"a": status}
    assert ("Start it with --standalone --nnodes=1" in node.log()) == bool(status)


def test_an_empty_run_id_is_refused_if_there_can_be_several_nodes(make):
    job = make("1:2", run_id="", arguments=["--steps=1"])
    several = job.start("several")
    job.nnodes = "1"
    job.start("one")
    assert job.statuses() == {"several": 1, "one": 0}
    assert "The run id is empty" in several.log()


def test_a_run_id_with_a_slash_is_refused_without_a_traceback(make):
    job = make("1", run_id="team/model")
    node = job.start("a")
    assert job.statuses() == {"a": 1}
    assert "The run id is 'team/model'. torch names a folder after it, so it cannot have a slash." in node.log()
    assert "Traceback" not in node.log()


def test_a_node_that_is_not_fit_has_an_exit_status_of_its_own(make):
    job = make("1")
    node = job.start("a", PYTHONPATH=str(JOBS / "journal"), RDZV_TEST_VETO="GPU 3 is missing")
    assert job.statuses() == {"a": 69}
    assert "GPU 3 is missing" in node.log()
    assert "Traceback" not in node.log()


@pytest.mark.before_release
def test_workers_from_a_fork_server_see_the_variables_of_their_own_round(make):
    how = {"PET_RUN_PATH": "1", "PET_START_METHOD": "forkserver", "PYTHONPATH": python_path(JOBS / "workers")}
    job = make("1", max_restarts=1, fork_server=None, environment=how)
    node = job.start("a", "--fail-at=1", "--steps=1")
    job.expect_to_end_well()
    assert [begun["round"] for begun in node.progress("begun")] == [1, 2]
