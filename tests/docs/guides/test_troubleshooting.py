"""Each trouble of docs/troubleshooting.md is staged. The page's commands then run, and its lines appear."""

from __future__ import annotations

import pytest

from rdzv_core.kit.servers import free_port
from tests.docs.guides.reader import Reader, blocks

pytestmark = [pytest.mark.slow, pytest.mark.needs_torch, pytest.mark.timeout(600)]

PAGE = "docs/troubleshooting.md"
TORCHRUN = "torchrun --rdzv-backend=folder --rdzv-endpoint=./rdzv --local-addr=127.0.0.1 --rdzv-id=my-job"
IDLE = "--no-python sleep 600"
BUG = "raise ValueError('sample 4711 has no label')"


@pytest.fixture
def reader(reader: Reader) -> Reader:
    """Has typed the command at the top of the page."""
    first = blocks(PAGE)[0]
    reader.play(first.title, first.text)
    (reader.folder / "train.py").write_text(BUG)
    return reader


@pytest.mark.before_release
def test_nodes_are_missing(reader):
    reader.play("Log", f"$ {TORCHRUN} --nnodes=2 {IDLE}")
    reader.play("Log of the other node", f"$ {TORCHRUN.replace('my-job', 'my_job')} --nnodes=2 {IDLE}")
    reader.follow(PAGE, "Nodes are missing")


@pytest.mark.before_release
def test_it_has_enough_nodes(reader):
    reader.play("Log", f"$ {TORCHRUN} --nnodes=1:2 {IDLE}")
    reader.follow(PAGE, "It has enough nodes")


@pytest.mark.before_release
def test_the_node_is_a_spare(reader):
    reader.play("Log", f"$ {TORCHRUN} --nnodes=1 {IDLE}\n... Round 1 begins ...")
    reader.play("Log of the other node", f"$ {TORCHRUN} --nnodes=1 {IDLE}")
    reader.follow(PAGE, "The node is a spare")


@pytest.mark.before_release
def test_the_store_does_not_answer(reader):
    reader.play("Log", f"$ torchrun --rdzv-backend=redis --rdzv-endpoint=127.0.0.1:{free_port()} --rdzv-id=my-job x.py")
    reader.follow(PAGE, "The backend does not answer")


@pytest.mark.before_release
def test_it_restarts_again_and_again(reader):
    command = f"{TORCHRUN} --max-restarts=100 --rdzv-conf=max_rounds_without_progress=5 train.py"
    reader.play("Log", f"$ {command}")
    reader.follow(PAGE, "It restarts again and again")
    reader.play("Log", "$ echo $?\n70")


@pytest.mark.before_release
def test_it_starts_from_step_0(reader):
    reader.play("Log", f"$ {TORCHRUN} --max-restarts=1 examples/faults/forgetful.py")
    reader.follow(PAGE, "It starts from step 0")


@pytest.mark.before_release
def test_the_backend_is_not_registered(reader):
    reader.follow(PAGE, "The backend is not registered")


@pytest.mark.before_release
def test_it_exited(reader):
    reader.play("Log", f"$ {TORCHRUN} train.py")
    reader.follow(PAGE, "It exited with N")
    reader.play("Log", "$ echo $?\n1")
