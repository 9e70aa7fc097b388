"""The manual's code for launches from Python, run twice in one process as the cells of a notebook are."""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from rdzv_core.kit.servers import free_port

PAGES = [Path(__file__).parents[3] / "docs" / name for name in ("launchers.md", "extending/handler.md")]


@pytest.mark.before_release
@pytest.mark.needs_torch
@pytest.mark.timeout(200)
def test_the_cells_can_be_run_again(tmp_path):
    cells = re.findall(r"^```python\n(.*?)^```", "".join(map(Path.read_text, PAGES)), flags=re.MULTILINE | re.DOTALL)
    assert len(cells) == 5
    program = tmp_path / "notebook.py"
    program.write_text("\n".join(cells * 2).replace("29400", str(free_port())))
    done = subprocess.run([sys.executable, program], capture_output=True, text=True, timeout=180, check=False)
    assert done.returncode == 0, done.stderr
    trained = {rank: f"rank {rank} of 2 trained 3 epochs" for rank in (0, 1)}
    assert done.stdout.splitlines() == [str(trained), "rank 0 of 1, MASTER_ADDR=127.0.0.1"] * 2


@pytest.mark.exhaustive
@pytest.mark.needs_torch
@pytest.mark.timeout(400)
def test_the_training_loop_admits_a_node_that_only_one_rank_has_seen(tmp_path):
    _, loop, *_ = re.findall(r"^```python\n(.*?)^```", PAGES[1].read_text(), flags=re.MULTILINE | re.DOTALL)
    program = BEFORE_THE_LOOP + loop.replace("step += 1", "step += train()")
    with ExitStack() as stack:
        nodes = [stack.enter_context(subprocess.Popen([sys.executable, "-c", program, n], cwd=tmp_path)) for n in "abc"]
        for node in nodes:
            stack.callback(node.kill)
        assert [node.wait(300) for node in nodes] == [0, 0, 0]


BEFORE_THE_LOOP = """
import os, pathlib, sys, time, torch
from rdzv_core import RendezvousParameters, get_rendezvous_handler

def train():
    pathlib.Path("trains").touch()
    dist.all_reduce(workers := torch.ones(()))
    return int(workers == 3)

while sys.argv[1] == "c" and not os.path.exists("trains"):
    time.sleep(0.05)
options = {"last_call_timeout": 1, "scale_up_delay": 0, "keep_alive_interval": 20}
handler = get_rendezvous_handler(RendezvousParameters("folder", "./rdzv", "job", 2, 3, "127.0.0.1", **options))
info = handler.next_rendezvous()
if sys.argv[1] == "b":
    type(handler).num_nodes_waiting = lambda _: 0
"""

COLLECTS_GARBAGE = """
import contextlib, gc, os, signal, sys, time
from torch.distributed.elastic.multiprocessing import SignalException
from torch.distributed.launcher.api import LaunchConfig, elastic_launch

def interrupt():
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.kill(os.getppid(), signal.SIGINT)
    time.sleep(600)

gc.disable()  # so that the worker finds all that the earlier jobs have left
for train in (gc.collect, gc.collect, interrupt, gc.collect, gc.collect):
    where = {"run_id": "job", "rdzv_backend": "rdzv-c10d", "rdzv_endpoint": sys.argv[1]}
    with contextlib.suppress(SignalException):
        elastic_launch(LaunchConfig(1, 1, 1, start_method="fork", max_restarts=0, **where), train)()
"""


@pytest.mark.before_release
@pytest.mark.needs_torch
def test_a_forked_worker_finds_no_store_of_an_earlier_job_in_its_garbage():
    command = [sys.executable, "-c", COLLECTS_GARBAGE, f"localhost:{free_port()}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
