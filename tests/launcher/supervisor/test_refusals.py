"""Which endings of a worker are refusals, and what its launcher then does. ``rules/tables`` says when that counts."""

from __future__ import annotations

import importlib.util
import logging
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing

import pytest

from rdzv_core.events import NodeFailed
from rdzv_launcher.supervisor.refusals import STALE_SECONDS, Refusals
from rdzv_launcher.worker.refusal import LauncherRefusals, Refusal
from tests.engine.runtime.handlers import HandlerCluster

if importlib.util.find_spec("torch") is not None:
    from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
    from torch.distributed.elastic.rendezvous import api as torch_api

    from tests.launcher.agents import Agents

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

IMPORTS = "import os, sys\nfrom rdzv_core.worker import TrainingRefused\n"
CATCHES = "try: raise TrainingRefused('why')\nexcept TrainingRefused as refusal: "
NO_PROCESS = 2**22 + 1
"""Linux gives no process this id."""


def refusal_of(program: str) -> Refusal | None:
    """Run the program as the second worker of a node, without an error file."""
    with closing(LauncherRefusals("job", workers=2)) as memory:
        environment = {**os.environ, "TORCHELASTIC_RUN_ID": "job", "RANK": "5"}
        subprocess.run([sys.executable, "-c", IMPORTS + program], env=environment, capture_output=True, check=False)
        assert memory.read(4) is None
        return memory.read(5)


@pytest.mark.parametrize(
    "program",
    [
        pytest.param("raise TrainingRefused('why')", id="uncaught"),
        pytest.param(
            "class Diverged(TrainingRefused):\n def __init__(self, *, step): self.args = ('why',)\n"
            "raise Diverged(step=3)",
            id="a subclass with its own constructor",
        ),
        pytest.param(CATCHES + "raise ValueError('in the model') from refusal", id="raised from it"),
        pytest.param(CATCHES + "sys.exit(1)", id="an exit in its handler, as in Hydra"),
        pytest.param("sys.excepthook = print\nraise TrainingRefused('why')", id="the program's own hook"),
        pytest.param(
            "from concurrent.futures import ThreadPoolExecutor\ndef save(): raise TrainingRefused('why')\n"
            "ThreadPoolExecutor().submit(save).result()",
            id="passed on from a thread",
        ),
        pytest.param(
            "raise ExceptionGroup('tasks', [OSError(), TrainingRefused('why')])",
            id="in a group",
        ),
    ],
)
def test_the_launcher_learns_of_a_refusal_that_ends_a_worker(program):
    refusal = refusal_of(program)
    assert refusal is not None
    assert refusal.message == "why"


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(CATCHES + "pass\nraise OSError('later')", id="caught before a crash"),
        pytest.param(CATCHES + "raise OSError('in the fallback')", id="a crash in its handler"),
        pytest.param(CATCHES + "sys.exit(0)", id="a successful exit in its handler"),
        pytest.param(CATCHES + "sys.excepthook(*sys.exc_info())\nsys.exit(1)", id="only printed"),
        pytest.param("class TrainingRefused(RuntimeError): pass\nraise TrainingRefused('why')", id="only the name"),
        pytest.param("TrainingRefused()\nerror = OSError()\nraise error from error", id="a cycle of causes"),
        pytest.param(
            "from rdzv_launcher.worker import collectives\ncollectives.has_given_up = lambda: True\n"
            "raise TrainingRefused('the loss is NaN')",
            id="after an error of NCCL's watchdog",
        ),
    ],
)
def test_other_endings_of_a_worker_are_no_refusal(program):
    assert refusal_of(program) is None


def test_a_huge_message_is_cut_between_two_characters():
    refusal = refusal_of("raise TrainingRefused('x' + 'ä' * 10**6)")
    assert refusal is not None
    assert refusal.message == "x" + "ä" * 1999


@pytest.mark.parametrize(("pid", "counts"), [(NO_PROCESS, False), (None, True)], ids=["has ended", "still exits"])
def test_a_refusal_gets_stale_only_after_its_process_has_ended(pid, counts):
    refusals = Refusals({1: Refusal(pid or os.getpid(), at=0.0, has_own_hook=False, message="why")}.get)
    assert refusals.find([0, 1], now=STALE_SECONDS).rank == 1
    assert bool(refusals.find([0, 1], now=STALE_SECONDS + 1)) == counts


@pytest.mark.parametrize(
    ("before", "logged"),
    [
        ("", "Rank 5 says: Cannot use redis://me:***@host. Use another one."),
        ("sys.excepthook = lambda *_: None", "Rank 5 has its own sys.excepthook, so its cause is not quoted here."),
    ],
    ids=["usual hook", "own hook"],
)
def test_only_this_nodes_log_quotes_a_refusal_in_one_line_without_secrets(caplog, before, logged):
    refusal = refusal_of(
        f"{before}\nraise TrainingRefused('Cannot use redis://me:hunter22@host.\\n  Use another one.')"
    )
    worker = Refusals({5: refusal}.get).find([5], now=refusal.at)

    worker.quote.log(logging.getLogger("test"), logging.ERROR)
    assert caplog.messages == [logged]
    assert worker.reason == "the training was refused by rank 5; the cause is in the log of its node"


@pytest.fixture
def job(cluster: HandlerCluster, tmp_path, monkeypatch, caplog) -> Iterator[Agents]:
    monkeypatch.setattr("socket.getfqdn", lambda *_: "localhost")
    monkeypatch.setattr("rdzv_launcher.supervisor.leaving.SHUTDOWN_SECONDS", 0.2)
    monkeypatch.setattr("rdzv_launcher.supervisor.supervision._CLOSE_SECONDS", 0.2)
    caplog.set_level(logging.INFO, "rdzv_core")
    agents = Agents(cluster, tmp_path)
    yield agents
    agents.end()


def last_line(caplog) -> str:
    return [record.getMessage() for record in caplog.records if record.name.startswith("rdzv_core")][-1]


@pytest.mark.needs_torch
@pytest.mark.parametrize("restarts", [0, 9])
def test_one_refusing_rank_fails_the_job_in_its_first_round_even_without_log_files(job, caplog, restarts):
    program = IMPORTS + "if rank: raise TrainingRefused('Too hot. ' * 60 + 'Open a window.')\nwait_for('end')"
    logs = DefaultLogsSpecs(os.devnull)
    launcher = job.start(program, workers=2, restarts=restarts, logs=logs, exit_timeout=0.1, max_node_failures=1)
    with pytest.raises(ChildFailedError):
        launcher.result()

    assert (launcher.handler.round, launcher.handler.outcome) == (1, "failed")
    assert last_line(caplog).startswith("Failed: the training was refused by rank 1")
    assert f"Rank 1 says: {'Too hot. ' * 60}Open a window." in last_line(caplog)
    assert "no restart" not in caplog.text
    assert "Too hot" not in launcher.handler.news.closed.reason
    assert not [event for event in launcher.node.events if isinstance(event, NodeFailed)]


@pytest.mark.needs_torch
def test_a_crash_after_a_caught_refusal_is_restarted(job):
    launcher = job.start(IMPORTS + CATCHES + "pass\nassert number == 2", restarts=1)
    assert not launcher.result().is_failed()


@pytest.mark.needs_torch
def test_the_last_line_quotes_a_refusal_even_without_the_store(job, caplog):
    launcher = job.start(IMPORTS + "say('began'); wait_for('refuse'); raise TrainingRefused('why')", restarts=9)
    job.wait_for("began")
    job.cluster.store.cut()
    job.say("refuse")

    with pytest.raises(torch_api.RendezvousError):
        launcher.result()
    assert last_line(caplog).startswith("Failed: the training was refused by rank 0")
    assert "Rank 0 says: why." in last_line(caplog)
