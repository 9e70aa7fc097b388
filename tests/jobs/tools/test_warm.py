"""rdzv-warm under real launchers. Its own tests compare a single worker in detail."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import psutil
import pytest
from rdzv_redis import RedisServer

from tests.jobs.launcher import CONF, WORKERS, Job, MakeJob, Node
from tests.jobs.snippets import NO_PAUSES

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow]

WARM = {"RDZV_WARM_WORKERS": "true"}


@pytest.fixture
def make(make_job: MakeJob) -> Iterator[MakeJob]:
    with RedisServer() as server:
        yield partial(make_job, backend="redis", endpoint=server.endpoint, worker="warm", conf={})


def await_standbys(job: Job, node: Node, *, lives: int) -> None:
    """Wait until all workers of a node have begun so often, and their next standbys are ready."""

    def are_ready() -> bool:
        logs = [node.log().split(f"Local rank {rank} starts") for rank in range(job.workers_per_node)]
        return all(f"local rank {rank} is ready" in "".join(parts[lives:]) for rank, parts in enumerate(logs))

    job.wait(lambda: len(node.progress("given")) == lives * job.workers_per_node and are_ready(), "the standbys")


def test_warm_workers_get_and_give_what_cold_ones_do(make: MakeJob, tmp_path: Path):
    job = make("2", workers_per_node=2, max_restarts=1, arguments=["--device=${local_rank}", "two words"])
    job.conf = {"leave_notice": 30}
    job.environment = {"PET_TEE": "0:3", "PET_REDIRECTS": "1:1"}
    warm = job.start("warm", PET_LOG_DIR=str(tmp_path / "warm"), **WARM)
    cold = job.start("cold", PET_LOG_DIR=str(tmp_path / "cold"))
    await_standbys(job, warm, lives=1)
    job.wait(lambda: len(cold.progress("given")) == 2, "the cold workers")
    (warm.folder / "fail-0").touch()
    await_standbys(job, warm, lives=2)
    job.wait(lambda: len(cold.progress("given")) == 4, "the cold workers")
    (warm.folder / "fail-1").touch()

    assert job.statuses() == {"warm": 1, "cold": 1}
    assert "rank 1 exited with status 42" in warm.log()
    assert "cold:" not in warm.log()
    assert "needs a launcher" not in warm.log()
    assert "Local rank 1 starts warm" in warm.log()
    job.wait(lambda: not list(job.processes()), "the end of the standbys")
    given = [sorted(node.progress("given")[2:], key=lambda line: line["arguments"]) for node in (warm, cold)]
    for ours, theirs in zip(*given, strict=True):
        assert all(ours[what] == theirs[what] for what in ("arguments", "signals", "threads"))
        assert ours["variables"].keys() ^ theirs["variables"].keys() == {*WARM}
        assert {name for name, _ in theirs["variables"].items() - ours["variables"].items()} == {
            *("RANK", "GROUP_RANK", "ROLE_RANK", "TORCHELASTIC_ERROR_FILE"),
            *("RDZV_WORKER_BOARD", "RDZV_WORKER_REMARK", "RDZV_WORKER_SAVES", "RDZV_WORKER_REFUSAL"),
            *("PET_LOG_DIR", "RDZV_TEST_NODE", "RDZV_TEST_PROGRESS"),
        }
    for node in (warm, cold):
        logs = {(*path.parts[-2:], path.read_text()) for path in (tmp_path / node.name).rglob("std*.log")}
        assert logs == {(r, f"std{s}.log", f"std{s} of {r}\n") for r, s in [("0", "out"), ("0", "err"), ("1", "out")]}
        shown = ("[default0]:stdout of 0", "[default0]:stderr of 0", "stderr of 1", "stdout of 1")
        assert [node.log().count(line) for line in shown] == [2, 2, 2, 0]


@pytest.mark.before_release
@pytest.mark.parametrize("variables", [{}, WARM], ids=["cold", "warm"])
def test_under_nohup_the_launcher_and_its_workers_outlive_sighup_in_each_round(make: MakeJob, variables):
    job = make("1")
    options = ["--max-restarts=1", "--rdzv-backend=redis", f"--rdzv-endpoint={job.endpoint}", f"--rdzv-id={job.run_id}"]
    command = ["nohup", sys.executable, "-m", "torch.distributed.run", *options, str(WORKERS / "warm.py")]
    node = job.run("node", command, **variables)

    for lives in (1, 2):
        job.wait(lambda lives=lives: len(node.progress("given")) == lives, "the worker")
        if variables:
            await_standbys(job, node, lives=lives)
        for pid in (node.process.pid, *node.worker_pids()):
            os.kill(pid, signal.SIGHUP)
        (node.folder / "fail-0").touch()

    assert job.statuses() == {"node": 1}
    assert "status 42" in node.log()
    assert "SIGHUP" not in node.log()
    assert ("starts warm" in node.log()) == bool(variables)


def test_a_spare_starts_warm_and_the_history_says_what_the_restart_cost(make: MakeJob):
    job = make("2", conf={**CONF, "keep_alive_interval": 5, "warm_workers": "true"})
    members = [job.start("a"), job.start("b")]
    for node in members:
        await_standbys(job, node, lives=1)
    spare = job.start("spare")
    await_standbys(job, spare, lives=0)
    lost, stays = sorted(members, key=lambda node: node.progress("begun")[0]["rank"])
    below = psutil.Process(lost.process.pid).children()
    assert "rdzv-standby" in {process.name() for process in below}
    lost.kill()

    job.wait(lambda: "Local rank 0 starts warm" in spare.log(), "the spare")
    job.wait(lambda: set(below).isdisjoint(job.processes()), "the end of the lost node's standby")
    job.wait(lambda: "the restart cost" in stays.log(), "progress")
    history = [Path(sys.executable).with_name("rdzv"), "history", job.run_id, f"--endpoint=redis://{job.endpoint}"]
    job.wait(lambda: subprocess.check_output(history).count(b"the restart cost") == 1, "the history")


@pytest.mark.before_release
@pytest.mark.parametrize(
    "variables",
    [{}, {"RDZV_HANG_TIMEOUT": "5m", "RDZV_RUN_KEY": "a-long-key-" * 4, "TORCHELASTIC_ENABLE_FILE_TIMER": "1"}],
    ids=["defaults", "options that add variables"],
)
def test_a_standby_lists_the_names_of_its_first_round(make: MakeJob, variables: dict[str, str]):
    job = make("2", worker="lists", environment=variables)
    first = job.start("a", **WARM)
    await_standbys(job, first, lives=0)
    assert "lists.py:7." in first.log()
    job.start("b")
    assert job.statuses() == {"a": 0, "b": 0}
    assert "Local rank 0 starts warm" in first.log()


@pytest.mark.before_release
@pytest.mark.timeout(600)
@pytest.mark.parametrize("way", ["fork", pytest.param("spawn", marks=pytest.mark.exhaustive)])
def test_a_data_loader_and_the_error_file_are_as_in_a_cold_worker(make: MakeJob, tmp_path: Path, monkeypatch, way: str):
    monkeypatch.setattr("tests.jobs.launcher.PATIENCE", 250)  # on a busy machine, torch takes long
    (tmp_path / "sitecustomize.py").write_text(NO_PAUSES)
    job = make("2", worker="loads", arguments=[way], environment={"PET_LOG_DIR": str(tmp_path / "logs")})
    job.conf = {"placement": "hint"}
    warm = job.start("warm", RDZV_RANK_HINT="0", PYTHONPATH=str(tmp_path), **WARM)
    await_standbys(job, warm, lives=0)
    assert "loads.py:10." in warm.log()
    job.worker = "warm"  # it lets the first node go on
    job.start("other", RDZV_RANK_HINT="1")
    job.statuses()
    job = make("1", worker="loads", arguments=[way], environment=job.environment)
    job.start("cold")
    job.statuses()

    assert "starts warm" in warm.log()
    first, second = (json.loads(path.read_text())["message"] for path in tmp_path.glob("logs/**/error.json"))
    assert first["message"] == second["message"] == "ValueError: ['[7] on rank 0 with policy 0']"
    assert first["extraInfo"]["py_callstack"] == second["extraInfo"]["py_callstack"]


@pytest.mark.before_release
def test_a_standby_has_the_gpu_of_a_virtual_local_rank(make: MakeJob):
    if "virtual_local_rank" not in pytest.importorskip("torch.distributed.launcher").LaunchConfig.__annotations__:
        pytest.skip("this torch has no --virtual-local-rank")
    job = make("1", workers_per_node=2, worker="alone", arguments=["--steps=1"])
    node = job.start("a", PET_VIRTUAL_LOCAL_RANK="1", CUDA_VISIBLE_DEVICES="4, 6", **WARM)
    job.expect_to_end_well()
    assert "Local rank 1 starts" in node.log()
    assert "cold:" not in node.log()


PROJECT = {
    "pyproject.toml": '[project]\nname = "mine"\nversion = "1"',
    "src/mine.py": """
import ctypes, os
HAS_CHECKPOINT = ctypes.CDLL(None).access(os.fsencode(os.environ["CHECKPOINT"]), 0) == 0
""",
    "train.py": """
import os, sys, time
import mine
print("has a checkpoint:", mine.HAS_CHECKPOINT)
if os.environ["RDZV_ROUND"] == "1":
    while not os.path.exists(os.environ["CHECKPOINT"]):
        time.sleep(0.02)
    sys.exit(42)
""",
}
"""Its package looks for the checkpoint with native code, as safetensors does."""


@pytest.mark.before_release
def test_after_pip_install_a_warm_worker_finds_the_new_checkpoint(make: MakeJob, tmp_path: Path):
    project, site, checkpoint = tmp_path / "project", tmp_path / "site-packages", tmp_path / "last.safetensors"
    (project / "src").mkdir(parents=True)
    for name, text in PROJECT.items():
        (project / name).write_text(text)
    install = ["pip", "install", "--no-index", "--no-build-isolation", f"--target={site}", "."]
    subprocess.run([sys.executable, "-m", *install], cwd=project, check=True)

    job = make("1", environment={"PYTHONPATH": str(site), "CHECKPOINT": str(checkpoint)})
    options = ["--max-restarts=1", "--rdzv-backend=redis", f"--rdzv-endpoint={job.endpoint}", f"--rdzv-id={job.run_id}"]
    node = job.run("node", ["torchrun", *options, str(project / "train.py")], **WARM)
    job.wait(lambda: "has a checkpoint: False" in node.log(), "the first worker")
    job.wait(lambda: "is ready" in node.log().partition("Local rank 0 starts")[2], "the next standby")
    checkpoint.touch()

    assert job.statuses() == {"node": 0}
    assert "has a checkpoint: True" in node.log()
    assert "Local rank 0 starts warm" in node.log().partition("has a checkpoint: False")[2]


ANOTHER_TORCH = """
import sys
if "torch" in sys.modules:
    from torch.distributed.elastic.multiprocessing.subprocess_handler import SubprocessHandler as handler
    handler._popen = lambda self, args, env, start=handler._popen: start(self, args, env)
"""


@pytest.mark.before_release
def test_with_an_unknown_torch_the_workers_start_cold(make: MakeJob, tmp_path: Path):
    (tmp_path / "sitecustomize.py").write_text(ANOTHER_TORCH)
    job = make("1", worker="alone", arguments=["--steps=1"])
    node = job.start("a", PYTHONPATH=str(tmp_path), **WARM)
    job.expect_to_end_well()
    assert "start cold: this torch starts them in an unknown way" in node.log()


def test_without_the_plugin_the_option_is_an_error(make: MakeJob):
    job = make("1")
    node = job.start("a", RDZV_HOOKS="", **WARM)
    assert job.statuses() == {"a": 1}
    assert "Option 'warm_workers' needs a plugin, and none is loaded" in node.log()
    assert "Traceback" not in node.log()


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_fifty_restarts_leave_no_process_file_or_memory_behind(make: MakeJob, tmp_path: Path):
    (temporary := tmp_path / "tmp").mkdir()
    job = make("1", max_restarts=55, environment={"TMPDIR": str(temporary), "PET_LOG_DIR": str(tmp_path), **WARM})
    node = job.start("a")
    launcher, counts, memory = psutil.Process(node.process.pid), [], []
    for lives in range(1, 57):
        await_standbys(job, node, lives=lives)
        files = len(list(temporary.rglob("*")))
        counts.append((len(launcher.children(recursive=True)), launcher.num_fds(), launcher.num_threads(), files))
        memory.append(launcher.memory_info().rss)
        (node.folder / "fail-0").touch()
    job.statuses()

    print(counts[5], counts[55], memory[55] - memory[5])
    assert node.log().count("starts warm") >= 55
    assert counts[55] == counts[5]
    assert memory[55] - memory[5] < 2 << 20
    assert not list(job.processes())


@pytest.mark.before_release
@pytest.mark.parametrize("choice", ["", "false"])
def test_a_slow_cold_restart_suggests_warm_workers_unless_the_user_has_chosen(make: MakeJob, choice: str):
    job = make("1", worker="slow_start", max_restarts=1)
    node = job.start("a", RDZV_WARM_WORKERS=choice)
    job.wait(lambda: "connects after 1 restart" in node.log(), "the second worker")
    if not choice:
        job.wait(lambda: "set RDZV_WARM_WORKERS=true" in node.log(), "the hint")
    (node.folder / "end").touch()
    assert job.statuses() == {"a": 0}
    assert node.log().count("RDZV_WARM_WORKERS=true") == (not choice)
