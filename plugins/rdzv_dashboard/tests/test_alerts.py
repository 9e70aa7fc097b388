"""The shipped rules of Prometheus: their times with promtool, and their wiring with a real Prometheus and real jobs."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from contextlib import ExitStack, suppress
from importlib.resources import files
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest
from rdzv_dashboard.exporter import exporting
from rdzv_dashboard.metrics import METRICS
from rdzv_dashboard.store import Store
from rdzv_redis import RedisServer
from rdzv_testing.suite import eventually

from rdzv_core.kit.servers import free_port, spawn
from rdzv_core.runs import Attention
from tests.jobs.launcher import Job

RULES = Path(str(files("rdzv_dashboard") / "alerts.yml"))


def program(name: str) -> str:
    return shutil.which(name, path=f"{Path(__file__).parents[3]}/build/prometheus/usr/bin:{os.environ['PATH']}")


def test_the_rules_use_only_metrics_and_kinds_that_exist():
    text = RULES.read_text()
    assert {*re.findall(r"rdzv_\w+", text)} <= {*METRICS}
    assert {*"|".join(re.findall(r'kind=~?"(.*?)"', text)).split("|")} <= {*Attention.KINDS}


def attention(kind: str) -> str:
    return f'rdzv_attention{{run="a",kind="{kind}"}}'


@pytest.mark.before_release
@pytest.mark.needs_prometheus
@pytest.mark.parametrize(
    ("series", "values", "alert", "minutes"),
    [
        (attention("failed"), "1x70", "RdzvJobFailed", range(60)),
        (attention("gave up"), "1x70", "RdzvJobFailed", range(60)),
        pytest.param(attention("lost"), "1x70", "", (), id="requeued"),
        (attention("delayed"), "1x24 0x45", "RdzvJobHangs", range(15, 25)),
        pytest.param(attention("delayed"), "1x13 0x2 1x13 0x45", "", (), id="two long saves"),
        ('rdzv_crashes_in_a_row{run="a"}', "3+1x70", "RdzvCrashLoop", range(5, 70)),
        pytest.param('rdzv_crashes_in_a_row{run="a"}', "3x3 0x70", "", (), id="short outage of storage"),
        (attention("waiting"), "1x14 0x60", "RdzvWaitingForNodes", range(10, 15)),
        pytest.param(attention("waiting"), "1x8 0x70", "", (), id="slow start"),
        ('up{job="rdzv"}', "0x70", "RdzvBackendUnreadable", range(2, 70)),
        pytest.param('up{job="rdzv"}', "0 1x70", "", (), id="failover"),
        ("rdzv_runs_complete", "0x70", "RdzvRunsIncomplete", range(15, 70)),
        pytest.param("rdzv_runs_complete", "0x9 1x70", "", (), id="first reading of many runs"),
        pytest.param(attention("unreadable"), "1x70", "", (), id="another run key"),
    ],
)
def test_a_rule_fires_in_just_these_minutes(tmp_path, series, values, alert, minutes):
    firing = [{"labels": f'{{alertname="{alert}"}}', "value": 1}]
    query = 'count by (alertname) (ALERTS{alertstate="firing"})'
    ended = {"series": 'rdzv_run_end_timestamp_seconds{run="a"}', "values": "0x70"}
    test = {
        "interval": "1m",
        "input_series": [{"series": series, "values": values}, ended],
        "promql_expr_test": [
            {"expr": query, "eval_time": f"{minute}m", "exp_samples": firing if minute in minutes else []}
            for minute in range(70)
        ],
    }
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))

    subprocess.run([program("promtool"), "test", "rules", tmp_path / "test.yml"], check=True)


STEPS = """
import os, time
from rdzv_core import worker
for step in range(10**6):
    worker.progress(step)
    time.sleep(0.2)
"""
KEEPS_RANK_0_WAITING = """
import time, torch.distributed as dist
from rdzv_core import worker
worker.progress(pause=600)
dist.init_process_group("gloo")
dist.barrier()
worker.progress(1, pause={pause} * dist.get_rank())
while dist.get_rank():
    time.sleep(0.2)
dist.barrier()
"""


@pytest.mark.before_release
@pytest.mark.needs_prometheus
@pytest.mark.needs_torch
@pytest.mark.timeout(600)
def test_each_rule_fires_for_its_faulty_job_and_for_no_healthy_one(tmp_path):
    """Only the times of the rules are shortened."""
    address = f"127.0.0.1:{free_port()}"

    def query(expression: str) -> list[dict]:
        with suppress(OSError), urlopen(f"http://{address}/api/v1/query?{urlencode({'query': expression})}") as answer:
            return [sample["metric"] for sample in json.load(answer)["data"]["result"]]
        return []

    def await_series(expression: str) -> None:
        eventually(expression, lambda: query(expression), within=240, every=0.5)

    def start(run: str, script: str, nnodes: str = "1", **settings: object) -> Job:
        job = Job(folder=tmp_path / run, backend="redis", endpoint=redis.endpoint, nnodes=nnodes, **settings)
        job.run_id, job.worker = run, "snippet"
        job.conf = {"keep_alive_interval": 20, "hang_timeout": 10 if job.workers_per_node > 1 else 600}
        stack.enter_context(job).start("a", script)
        return job

    with ExitStack() as stack:
        redis = stack.enter_context(RedisServer())
        url = stack.enter_context(exporting(Store(f"redis://{redis.endpoint}", None), "127.0.0.2:0"))
        stack.callback(start_prometheus(tmp_path, address, url.split("/")[2]))

        crash = tmp_path / "crash"
        start("succeeds", "pass")
        start("fails", "1 / 0")
        start("loops", "1 / 0", max_restarts=100)
        start("lacks-a-node", STEPS, nnodes="2")
        start("crashes-once", f"{STEPS}    assert life or not os.path.exists('{crash}')", max_restarts=1)
        await_series('rdzv_step{run="crashes-once"} > 0')
        crash.touch()
        await_series('increase(rdzv_faults{run="crashes-once",cause="failure"}[10m]) > 0')

        pauses = start("pauses", KEEPS_RANK_0_WAITING.format(pause=3600), workers_per_node=2)
        pauses.wait(lambda: "has kept 1 rank waiting" in pauses.nodes["a"].log(), "the report of the pause")
        start("hangs", KEEPS_RANK_0_WAITING.format(pause=0), workers_per_node=2)
        await_series('count(ALERTS{alertstate="firing"}) >= 4')

        with urlopen(url) as answer:
            subprocess.run([program("promtool"), "check", "metrics"], input=answer.read(), check=True)
        assert not query('ALERTS{alertname="RdzvBackendUnreadable"}')
        redis.kill()
        await_series('ALERTS{alertname="RdzvBackendUnreadable",alertstate="firing"}')

        fired = query('max_over_time(ALERTS{alertstate="firing"}[1h])')
        assert {(alert["alertname"], alert.get("run")) for alert in fired} == {
            ("RdzvJobFailed", "fails"),
            ("RdzvJobHangs", "hangs"),
            ("RdzvCrashLoop", "loops"),
            ("RdzvWaitingForNodes", "lacks-a-node"),
            ("RdzvBackendUnreadable", None),
        }


def start_prometheus(folder: Path, address: str, target: str):
    """Return the function that stops it."""
    (folder / "alerts.yml").write_text(re.sub(r"for: \d+m", "for: 10s", RULES.read_text()))
    configuration = {
        "global": {"scrape_interval": "3s", "evaluation_interval": "1s"},
        "rule_files": ["alerts.yml"],
        "scrape_configs": [{"job_name": "rdzv", "static_configs": [{"targets": [target]}]}],
    }
    (folder / "prometheus.yml").write_text(json.dumps(configuration))

    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    with (folder / "prometheus.log").open("wb") as log:
        process = spawn([program("prometheus"), *options], directory=folder, output=log)
    return lambda: (process.kill(), process.wait())
