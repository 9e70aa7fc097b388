"""A worker raises ``TrainingRefused``. ``launcher/supervisor/test_refusals.py`` has the ways in which it can."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.jobs.launcher import Job, Node, python_path
from tests.jobs.own_addresses import STEADY, start
from tests.jobs.queries import history, rdzv, wait_for_log
from tests.jobs.snippets import HEAD
from tests.tiers import before_release

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.slow,
    pytest.mark.timeout(240),
    pytest.mark.parametrize("job_over_any_store", ["redis"], indirect=True),
]

PAGE = Path(__file__).parents[3] / "docs/fault-tolerance.md"
LISTING = re.findall(r"### End a hopeless job\n.*?```python\n(.*?)```", PAGE.read_text(), re.DOTALL)[0]
MESSAGE = "The loss is NaN. Lower the learning rate, and start the job again."

WITH_GLOO = f"""
import math, torch.distributed as dist
from torch.distributed.elastic.multiprocessing.errors import record

def train():
    exec({LISTING!r}, {{"math": math, "loss": math.nan if rank else 1.0}})
    dist.barrier()

dist.init_process_group("gloo")
ready()
wait_for("go")
"""

CLEANS_UP = """
try:
    record(train)()
finally:
    dist.destroy_process_group()
"""
"""Rank 1 closes its connections before it exits, so its peer may fail first."""


def last_line(node: Node) -> str:
    return [line for line in node.log().splitlines() if line.startswith("[rdzv]")][-1]


def expect_refusal(job: Job, rank: int, host: str) -> None:
    assert set(job.statuses().values()) == {1}, job.story()
    shown = [rdzv(job.endpoint, job.backend, command, job.run_id) for command in ("show", "history")]
    for text in [*map(last_line, job.nodes.values()), *shown]:
        assert re.search(f"the training was refused by rank {rank}.*{host}", text), job.story()
        assert "no restart" not in text


@pytest.mark.parametrize(
    ("ending", "restarts", "conf"),
    [
        (CLEANS_UP, 9, {"max_node_failures": 1}),
        before_release("train()", 9, {}),
        before_release("train()", 0, {}),
        before_release("if rank: atexit.register(time.sleep, 600)" + CLEANS_UP, 9, {}),
        before_release("train() if rank else time.sleep(600)", 9, {"exit_timeout": 1, "hang_timeout": 300}),
    ],
    ids=["with record and drains", "by default", "without restarts", "the peer fails first", "the peer hangs"],
)
def test_a_worker_ends_a_hopeless_job_as_the_manual_says(job_over_any_store, tmp_path, ending, restarts, conf):
    (tmp_path / "train.py").write_text(HEAD + WITH_GLOO + ending)
    job = job_over_any_store("2", worker=str(tmp_path / "train"), max_restarts=restarts)
    job.conf = {**STEADY, **conf}
    peer, refusing = start(job, "a"), start(job, "b")
    wait_for_log(job, refusing, "READY")
    spare = start(job, "c")
    wait_for_log(job, spare, "is a spare")
    (job.folder / "go").touch()

    expect_refusal(job, rank=1, host="127.0.0.2")
    assert MESSAGE in last_line(refusing)
    assert [node.log().count("READY") for node in (peer, refusing, spare)] == [1, 1, 0]
    events = history(job.endpoint, job.run_id, job.backend)
    assert not {"node_failed", "host_drained", "members_lost"} & {event["event"] for event in events}
    assert "NaN" not in str(events)


@pytest.mark.before_release
def test_a_warm_worker_refuses_to_train(job_over_any_store, tmp_path):
    program = "wait_for('go')\nraise TrainingRefused('Too warm.') if life else KeyError()"
    (tmp_path / "train.py").write_text(f"from rdzv_core.worker import TrainingRefused\n{HEAD}{program}")
    job = job_over_any_store("1", environment={"PYTHONPATH": python_path(tmp_path), "RDZV_WARM_WORKERS": "true"})
    store = ["--rdzv-backend=redis", f"--rdzv-endpoint={job.endpoint}", f"--rdzv-id={job.run_id}"]
    node = job.run("a", ["torchrun", *store, "--max-restarts=9", "-m", "train"])
    wait_for_log(job, node, "Local rank 0 starts")
    job.wait(lambda: "is ready" in node.log().partition("Local rank 0 starts")[2], "the next standby")
    (job.folder / "go").touch()

    expect_refusal(job, rank=0, host="")
    assert "Rank 0 says: Too warm." in last_line(node)
    assert "starts warm" in node.log().partition("Round 2 begins")[2]
    assert "Round 3" not in node.log()
