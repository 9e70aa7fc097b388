from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rdzv_core.kit.servers import free_port
from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import Job, MakeJob
from tests.tiers import keep_only_first_case_in_ci

FLOOD = "waitForInput"
"""What torch's warnings of a wait that has ended without an answer have in common."""

ALL_CASES_IN_CI = ("trainers", "plain", "launch/test_wheels.py")
"""Here the cases of a test are features of their own, such as two trainers."""


def pytest_itemcollected(item: pytest.Item) -> None:
    if not any(item.path.is_relative_to(Path(__file__).parent / exception) for exception in ALL_CASES_IN_CI):
        keep_only_first_case_in_ci(item)


@pytest.fixture(scope="session")
def fork_server() -> Iterator[ForkServer]:
    """Starts launchers in milliseconds."""
    with ForkServer() as server:
        yield server


@pytest.fixture
def make_job(tmp_path: Path, fork_server: ForkServer) -> Iterator[MakeJob]:
    """Make jobs that are killed, with all their workers, when the test is over.

    Whatever becomes of a job, its log is to be readable: torch says something each time that a wait at a TCPStore ends
    without an answer, and we wait for hours.
    """
    jobs = []
    with ExitStack() as stack:

        def make(nnodes: str, **settings: Any) -> Job:
            folder = tmp_path / f"job-{len(jobs)}"
            folder.mkdir()
            settings = {"fork_server": fork_server, **settings}
            jobs.append(stack.enter_context(Job(folder=folder, nnodes=nnodes, **settings)))
            return jobs[-1]

        yield make
    flooded = {node.name: node.log() for job in jobs for node in job.nodes.values() if FLOOD in node.log()}
    assert not flooded


@pytest.fixture(params=["redis", "etcd-v3", "rdzv-c10d"])
def job_over_any_store(request: pytest.FixtureRequest, make_job: MakeJob) -> Iterator[MakeJob]:
    """Make jobs over a store of each kind in turn."""
    from rdzv_etcd import EtcdServer
    from rdzv_redis import RedisServer

    if request.param == "rdzv-c10d":  # one of the launchers hosts it
        yield partial(make_job, backend=request.param, endpoint=f"127.0.0.1:{free_port()}")
        return
    with {"redis": RedisServer, "etcd-v3": EtcdServer}[request.param]() as server:
        yield partial(make_job, backend=request.param, endpoint=server.endpoint)


@pytest.fixture
def end(tmp_path: Path) -> Path:
    """A file; workers that were started with ``--until`` end well when it exists."""
    return tmp_path / "end"
