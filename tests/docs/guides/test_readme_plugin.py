"""The README's plugin, filled in for a Redis server, on hosts whose default route does not lead to each other."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.docs.guides.reader import blocks
from tests.jobs.lan import Lan, ip
from tests.jobs.launcher import CONF, Job, python_path
from tests.jobs.queries import wait_for_world

NAMES = ("gpu-a", "gpu-b", "gpu-c", "gpu-d")

FILLED_IN = '''
import secrets

import redis

from rdzv_core import RendezvousConnectionError

COMPARE_AND_SET = """
local old = redis.call('hmget', KEYS[1], 'state', 'token')
if (old[2] or '') ~= ARGV[2] then return old end
redis.call('hset', KEYS[1], 'state', ARGV[1], 'token', ARGV[3])
return {ARGV[1], ARGV[3]}
"""


class MystoreBackend(MystoreBackend):
    def __init__(self, endpoint, run_id):
        self._key = run_id
        address = (endpoint.host, endpoint.port)
        self._client = redis.Redis(*address, password=endpoint.password, socket_timeout=2, retry=None)

    def get_state(self):
        state, token = self._call("HMGET", self._key, "state", "token")
        return token and (state, token)

    def set_state(self, state, token=None):
        new_token = secrets.token_hex(8).encode()
        state, token = self._call("EVAL", COMPARE_AND_SET, 1, self._key, state, token or b"", new_token)
        return token and (state, token, token == new_token)

    def _call(self, *command):
        try:
            return self._client.execute_command(*command)
        except redis.RedisError as error:
            raise RendezvousConnectionError(str(error), maybe_applied=True) from error
'''


def install_plugin(folder: Path) -> None:
    (source,) = (block.text for block in blocks("README.md", "Add a backend") if block.language == "python")
    (folder / "rdzv_mystore.py").write_text(source + FILLED_IN)

    metadata = folder / "rdzv_mystore-1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: rdzv-mystore\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text("[rdzv_core.backends]\nmystore = rdzv_mystore:create_handler\n")


@pytest.mark.before_release
@pytest.mark.needs_torch
@pytest.mark.needs_namespaces
@pytest.mark.timeout(300)
def test_a_job_trains_through_a_killed_rank_0_and_a_pulled_cable(tmp_path):
    """No TTL ends during the test, so each loss shows through the connections, and each restart through a hint."""
    install_plugin(tmp_path)
    end = tmp_path / "end"

    with Lan(tmp_path, *NAMES, "store") as lan, lan.hosts["store"].serve("rdzv_redis.server") as endpoint:
        url = endpoint.replace("redis://", "mystore://")
        job = Job(folder=tmp_path, backend="mystore", endpoint=url, nnodes="2:4", local_addr=None, max_restarts=9)
        job.conf = {**CONF, "keep_alive_interval": 300, "last_call_timeout": 60}
        job.arguments = [f"--until={end}"]
        job.environment = {"PYTHONPATH": python_path(tmp_path)}
        with job:
            for number, name in enumerate(NAMES):
                host = lan.hosts[name]
                host.add_own_address(f"10.79.{number}.1", card="eth1")
                ip("route", "add", "default", "dev", "eth1", within=host.namespace)
                job.start(name, **host.environment)
            wait_for_world(job, 4, *NAMES)

            job.nodes["gpu-a"].kill()
            wait_for_world(job, 3, *NAMES[1:])

            lan.unplug(lan.hosts["gpu-d"])
            wait_for_world(job, 2, *NAMES[1:3])

            end.touch()
            job.expect_to_end_well(*NAMES[1:3])
