"""A real job trains through a store that has run out of space."""

from __future__ import annotations

import os
import signal
import subprocess
import urllib.error
import urllib.request
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from json import dumps, loads
from pathlib import Path
from typing import NamedTuple

import pytest
import redis
from rdzv_etcd import EtcdServer
from rdzv_redis import RedisServer, functions

from plugins.rdzv_redis.tests.deployments import valkey_binary
from tests.jobs.launcher import CONF
from tests.tiers import before_release

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(240)]

OUTAGE_TIMEOUT = 5
QUOTA = 2_000_000

REPORTS_STEPS = """
import itertools, os, time
from rdzv_core import worker
while not os.path.exists(os.environ["BEGIN"]):
    time.sleep(0.05)
for step in itertools.count():
    worker.progress(step)
    time.sleep(0.05)
"""


class Store(NamedTuple):
    backend: str
    endpoint: str
    fill: Callable[[], object]
    free: Callable[[], object]


@contextmanager
def redis_store(_folder: Path) -> Iterator[Store]:
    """With functions, as in the README: a full server refuses those that need memory."""
    server = RedisServer(binary=valkey_binary())  # the system's Redis may be too old for functions
    with server, redis.Redis(host=server.host, port=server.port, protocol=2) as admin:
        functions.main([server.endpoint])
        admin.execute_command("ACL", "SETUSER", "default", "-eval", "-evalsha")
        yield Store(
            "redis", server.endpoint, lambda: admin.config_set("maxmemory", 1), lambda: admin.config_set("maxmemory", 0)
        )


@contextmanager
def etcd_store(_folder: Path) -> Iterator[Store]:
    def ask(call: str, **values: object) -> dict:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{server.host}:{server.port}/v3/{call}", dumps(values).encode(), 30) as answer:
            return loads(answer.read())

    def fill() -> None:
        # etcd refuses a plain put that would exceed its quota, and may then stay below it. It would still take our
        # records, because it counts no bytes for a nested transaction. So fill it with those, until it refuses them.
        put = {"request_put": {"key": key, "value": b64encode(bytes(100_000)).decode()}}
        with pytest.raises(urllib.error.HTTPError) as refusal:
            for _ in range(1000):
                ask("kv/txn", success=[{"request_txn": {"success": [put]}}])
        refusal.value.close()
        assert int(ask("maintenance/status")["dbSize"]) >= QUOTA

    def free() -> None:
        ask("kv/compaction", revision=ask("kv/deleterange", key=key)["header"]["revision"], physical=True)
        ask("maintenance/defragment")
        for alarm in ask("maintenance/alarm", action="GET")["alarms"]:
            ask("maintenance/alarm", **{**alarm, "action": "DEACTIVATE"})

    key = b64encode(b"of another program").decode()
    with EtcdServer(arguments=[f"--quota-backend-bytes={QUOTA}"]) as server:
        yield Store("etcd-v3", server.endpoint, fill, free)


@contextmanager
def folder_store(folder: Path) -> Iterator[Store]:
    def fill() -> None:
        with suppress(OSError), (disk / "other").open("wb", buffering=0) as file:
            while True:
                file.write(bytes(4096))

    (disk := folder / "disk").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "none", disk], check=True)
    try:
        yield Store("folder", str(disk / "rdzv"), fill, (disk / "other").unlink)
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


@pytest.mark.parametrize(
    "make_store",
    [
        redis_store,
        before_release(etcd_store),
        pytest.param(folder_store, marks=[pytest.mark.before_release, pytest.mark.needs_namespaces]),
    ],
)
def test_a_job_trains_through_a_full_store_and_survives_a_crash_afterwards(make_job, tmp_path, make_store):
    with make_store(tmp_path) as store:
        job = make_job("2", backend=store.backend, endpoint=store.endpoint, worker="snippet", max_restarts=1)
        job.conf = {**CONF, "store_outage_timeout": OUTAGE_TIMEOUT}
        job.arguments = [REPORTS_STEPS]
        nodes = [job.start(name, BEGIN=str(tmp_path / "begin")) for name in "ab"]
        job.wait(lambda: all(node.lives() for node in nodes), "the workers")
        job.let_pass(2 * CONF["keep_alive_interval"])  # in a folder, a node's first keep-alive needs space

        store.fill()
        (tmp_path / "begin").touch()  # the first steps change each record
        job.wait(lambda: any("refuses some calls" in node.log() for node in nodes), "a refused record")
        job.let_pass(3 * OUTAGE_TIMEOUT)
        assert [(node.process.poll(), node.lives(), len(node.worker_pids())) for node in nodes] == [(None, 1, 1)] * 2
        assert all(node.log().count("WARNING") <= 2 for node in nodes), job.story()

        store.free()
        os.kill(nodes[1].worker_pids()[0], signal.SIGKILL)
        job.wait(lambda: all(node.lives() == 2 for node in nodes), "the restart")
