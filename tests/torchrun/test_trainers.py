"""Other projects' trainers and launchers, with their real packages: ``make test-trainers``."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import pytest
from rdzv_redis import RedisServer

from rdzv_core.kit.servers import free_port
from tests.torchrun import launcher
from tests.torchrun.launcher import CONF
from tests.torchrun.looking import last_to_say, wait_for_world

pytestmark = [pytest.mark.needs_torch, pytest.mark.needs_trainers, pytest.mark.exhaustive, pytest.mark.timeout(900)]

PAGE = Path(__file__).parents[2] / "docs" / "launchers.md"
TRAIN = """
import os, torch, torch.distributed as dist
dist.init_process_group("gloo")
workers = torch.ones(1)
dist.all_reduce(workers)
open(f"rank-{dist.get_rank()}-of-{int(workers)}-in-round-{os.environ['RDZV_ROUND']}", "w").close()
dist.destroy_process_group()
"""


@pytest.fixture
def endpoint() -> Iterator[str]:
    with RedisServer() as server:
        yield f"127.0.0.1:{server.port}"


@pytest.mark.parametrize("package", ["lightning", "pytorch_lightning", "transformers"])
def test_a_callback_allows_an_evaluation_ends_a_hang_and_saves_at_a_notice(
    make_job, endpoint, tmp_path, monkeypatch, package
):
    monkeypatch.setattr(launcher, "PATIENCE", 240.0)  # these packages take long to import
    conf = {**CONF, "keep_alive_interval": 20, "stall_timeout": 4, "leave_notice": 600}
    arguments = [package, str(tmp_path), "8"]
    job = make_job("1:2", backend="redis", endpoint=endpoint, worker="trainer", arguments=arguments, conf=conf)
    staying, leaving = job.start("a"), job.start("b")

    job.wait(lambda: staying.lives() == leaving.lives() == 2, "the restart after the hang")
    assert "stopped at step 12" in staying.log()
    wait_for_world(job, 2, *"ab")
    leaving.signal(signal.SIGTERM)
    wait_for_world(job, 1, "a")

    steps = [line["step"] for line in staying.progress("step")][13:]
    assert steps == list(range(1, len(steps) + 1))
    assert job.statuses("b") == {"b": 143}


@pytest.mark.parametrize("package", ["lightning", "transformers"])
def test_a_callback_shows_a_slow_node(make_job, endpoint, tmp_path, monkeypatch, package):
    monkeypatch.setattr(launcher, "PATIENCE", 240.0)
    conf, arguments = {**CONF, "keep_alive_interval": 20}, [package, str(tmp_path), "0"]
    job = make_job("3", backend="redis", endpoint=endpoint, worker="trainer", arguments=arguments, conf=conf)
    for number, seconds in enumerate(["0.2", "0.2", "0.6"], 1):
        job.local_addr = f"127.0.0.{number}"
        job.start(str(number), FORWARD_SECONDS=seconds, HANG_AFTER="-1")
    job.wait(lambda: last_to_say(job, "127.0.0.3 is slow"), "the leader's verdict")


@pytest.mark.parametrize(("heading", "commands"), [("Accelerate", 2), ("Lightning", 2), ("TorchX", 1)])
def test_the_command_of_the_page_trains_on_two_nodes(endpoint, tmp_path, heading, commands):
    command = re.search(rf"## {heading}\n.*?```console\n\$ (.*?)```", PAGE.read_text(), re.DOTALL)[1]
    command = command.replace("redis.example:6379", endpoint).replace("29400", str(free_port()))
    (tmp_path / "train.py").write_text(TRAIN)
    programs = Path(find_spec("accelerate").origin).parents[1] / "bin"  # of pip install --target
    path = os.pathsep.join([str(Path(sys.executable).parent), str(programs), os.environ["PATH"]])
    environment = {**os.environ, "PATH": path, "PET_LOCAL_ADDR": "127.0.0.1"}

    shells = [
        subprocess.Popen(["/bin/sh", "-c", command], cwd=tmp_path, env=environment, start_new_session=True)
        for _ in range(commands)
    ]
    try:
        assert [shell.wait(240) for shell in shells] == [0] * commands
    finally:
        for shell in shells:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGTERM)
    assert {path.name for path in tmp_path.glob("rank-*")} == {"rank-0-of-2-in-round-1", "rank-1-of-2-in-round-1"}
