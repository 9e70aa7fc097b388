"""The last line of a failed job tells what has really happened."""

from __future__ import annotations

import json
from functools import partial

import pytest

from tests.jobs.launcher import Job
from tests.jobs.own_addresses import STEADY, start
from tests.jobs.queries import rdzv
from tests.jobs.snippets import HEAD

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.slow,
    pytest.mark.timeout(240),
    pytest.mark.parametrize("job_over_any_store", ["redis"], indirect=True),
]

RANK_0_RETURNS_EARLY = """
import rdzv_core.worker

exited = Path(f"exited-{life}")
if rank == 0:
    Path("draft").write_text(str(os.getpid()))
    Path("draft").rename(exited)
    sys.exit(0)

wait_for(exited)
while os.path.exists(f"/proc/{exited.read_text()}"):  # until its launcher has seen the exit
    time.sleep(0.02)
wait_for(f"may-fail-{life}")
raise RuntimeError("[gloo/transport/tcp/pair.cc:547] Connection closed by peer")
"""


@pytest.fixture
def make(job_over_any_store):
    return partial(job_over_any_store, worker="snippet", conf=STEADY)


def last_lines(job: Job) -> list[str]:
    job.statuses()
    logs = (node.log().splitlines() for node in job.nodes.values())
    return [next(line for line in reversed(lines) if line.startswith("[rdzv]")) for lines in logs]


def has_finished_node(job: Job) -> bool:
    shown = json.loads(rdzv(job.endpoint, job.backend, "show", job.run_id, "--json"))
    return any(node["state"] == "finished" for node in shown["nodes"])


@pytest.mark.parametrize(
    ("workers", "settings", "who"),
    [
        pytest.param(1, {}, "the workers on 127.0.0.1", id="no restart left"),
        pytest.param(2, {}, "rank 0 on 127.0.0.1", id="two workers on a node"),
        pytest.param(
            1,
            {"max_restarts": 9, "conf": {**STEADY, "max_rounds_without_progress": 1}},
            "the workers on 127.0.0.1",
            id="no progress",
        ),
    ],
)
def test_the_last_line_first_names_workers_that_have_exited_early(make, workers, settings, who):
    job = make("2", workers_per_node=workers, **settings)
    start(job, "a", HEAD + RANK_0_RETURNS_EARLY)
    start(job, "b", HEAD + RANK_0_RETURNS_EARLY)
    job.wait((job.folder / "exited-0").exists, "rank 0")
    if workers == 1:
        job.wait(lambda: has_finished_node(job), "the report of its node")
    (job.folder / "may-fail-0").touch()

    for line in last_lines(job):
        assert f": {who} had already exited with 0; the workers on" in line
        assert "lost a peer" in line


@pytest.mark.before_release
def test_a_script_that_imports_the_worker_api_is_not_advised_to_import_it(make):
    job = make("2")
    program = """
import rdzv_core.worker

signal.signal(signal.SIGTERM, signal.SIG_IGN)
Path(f"ready-{rank}").touch()
wait_for(f"ready-{1 - rank}")
sys.exit(16)
"""
    for name in "ab":
        start(job, name, HEAD + program)

    for line in last_lines(job):
        assert "exited with status 16" in line
        assert "the error; no restart was left" in line
