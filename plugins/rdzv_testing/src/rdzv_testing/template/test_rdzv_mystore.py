"""The tests that each backend must pass, and a job that loses a node. Run ``pip install --editable .`` first."""

import subprocess
import sys

import pytest
from back_door import BackDoor
from rdzv_mystore import MystoreBackend
from rdzv_testing import conformance


class TestMystore(conformance.RegisterConformance):
    # What back_door.py can do to the store. A file has no answers to lose, and no connections to count.
    powers = frozenset(conformance.Power) - {conformance.Power.LOSE_ANSWER, conformance.Power.COUNT}
    connections = 0
    forks = True

    @pytest.fixture
    def folder(self, tmp_path):
        folder = tmp_path / "here"  # not tmp_path itself: the back door renames it
        folder.mkdir()
        return folder

    @pytest.fixture
    def endpoint(self, folder):
        return str(folder / "rdzv.db")

    @pytest.fixture
    def make_backend(self, endpoint):
        return lambda run_id: MystoreBackend(endpoint, run_id, lock_timeout=2)

    @pytest.fixture
    def back_door(self, folder):
        return BackDoor(folder)


WORKER = """
import os, pathlib, sys, time

folder = pathlib.Path(sys.argv[1])
(folder / f"node {os.environ['GROUP_RANK']} of {os.environ['GROUP_WORLD_SIZE']}").touch()
while not (folder / "end").exists():
    time.sleep(0.1)
"""


def test_a_job_continues_when_a_node_is_killed(tmp_path):
    pytest.importorskip("torch")
    (tmp_path / "worker.py").write_text(WORKER)
    command = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2:3", "--max-restarts=3"]
    command += ["--rdzv-backend=mystore", f"--rdzv-endpoint={tmp_path}/rdzv.db", "--rdzv-id=job"]
    nodes = [subprocess.Popen([*command, tmp_path / "worker.py", tmp_path]) for _ in range(3)]

    def has_started(worker):
        assert any(node.poll() is None for node in nodes), "All nodes have exited. Fix the other failed tests first."
        return (tmp_path / worker).exists()

    try:
        conformance.eventually("three nodes work", lambda: has_started("node 2 of 3"), within=200)
        nodes[0].kill()
        conformance.eventually("the other two work", lambda: has_started("node 1 of 2"), within=200)

        (tmp_path / "end").touch()
        assert [node.wait(200) for node in nodes[1:]] == [0, 0]
    finally:
        (tmp_path / "end").touch()  # also ends the worker of the killed node
        for node in nodes:
            node.kill()
            node.wait()
