"""Each benchmark runs to its end at its smallest size. Its figures are not checked."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from benchmarks.overhead.busy_host import IDLE_TITLE, TORCH, Kind, describe_excesses
from benchmarks.recovery.long_job import Run, print_tables
from benchmarks.recovery.whole_cost import Cost, split_lost_time
from benchmarks.support.chart import grouped_bars, stacked_bars
from rdzv_core.kit.servers import spawn
from tests.generated import is_accepting
from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import python_path

ROOT = Path(__file__).parents[2]
IN_SECONDS = {
    "overhead.bucket": "--runs=1 --megabytes=1 --files=10",
    "overhead.busy_host": "--runs=2 --processes=1 --workers=1 --seconds=1",  # a second restart of a launcher would fail
    "overhead.checkpoints": "--runs=1 --megabytes=1 --steps=10 --marks=10",
    "overhead.generators": "--runs=1 --ranks=2",
    "overhead.imports": "--runs=1",
    "overhead.plain_loop": "--runs=1 --states=small --ranks=2 --steps=10",
    "overhead.worker_start": "--runs=1",
    "overhead.large_node": "--runs=1 --workers=2 --layers=1 --seconds=1",
    "recovery.bursts": "--schedules=1",
    "recovery.cut_saves": "--kills=1 --scripts=ddp --megabytes=4 --seed=1",
    "recovery.long_job": "--runs=1 --faults=preemption --variants=ours",
    "recovery.new_round": "--runs=1 --faults=power --variants=ours",
    "recovery.next_step": "--runs=1 --variants cold warm --patience=400 --chart={folder}/chart.svg",
    "recovery.scorecard": "--jobs=14 --save={folder}/scores.json",
    "recovery.whole_cost": "--runs=1 --kills=1 --seconds=2 --step-seconds=0.1 --width=64 --layers=1",
    "rounds.beside_torch": "--nodes=2 --processes=1 --rounds=1",
    "rounds.crowd": "--nodes=3 --rounds=1",
    "rounds.decisions": "--nodes=8",
    "rounds.handlers": "--nodes=2",
    "stores.etcd_growth": "--nodes=2 --minutes=0.01",
    "stores.etcd_v2_calls": "",
    "stores.folder": "--nodes=3 --seconds=1",
    "stores.level_1": "--jobs=2x2 --idle=1",
    "stores.long_list": "--stores=folder --runs=2 --repeat=1",
    "stores.many_runs": "--stores=folder --sizes=2 --repeat=1",
    "stores.redis_client": "",
    "stores.restart": "--nodes=2 --processes=1 --seconds=1",
    "stores.round_trips": "--nodes=2 --latency=0.01 --runs=1",
    "stores.slow_store": "--nodes=2 --stores=redis --delays=0.1 --chart={folder}/chart.svg",
}
LONGER = {
    "hangs.verdicts": "--programs=ddp --scenarios 'bad sample'",
    "recovery.power": "--runs=1 --settings=default",
    "recovery.repeated_steps": "--events=3 --kills=1",
}
"""`make test-release` only asks these for their help. `make test-exhaustive` runs them."""
SMALLEST = IN_SECONDS | LONGER
NEEDS = {
    "overhead.bucket": [pytest.mark.needs_conda("minio"), pytest.mark.needs_namespaces],
    "recovery.new_round": [pytest.mark.needs_namespaces],
    "recovery.power": [pytest.mark.needs_namespaces],
}


def run(name: str, arguments: str, folder: Path) -> tuple[int, str]:
    command = [sys.executable, "-m", f"benchmarks.{name}", *(w.format(folder=folder) for w in shlex.split(arguments))]
    with (folder / "log").open("wb") as output, spawn(command, directory=ROOT, output=output) as process:
        try:
            return process.wait(800), (folder / "log").read_text()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def test_each_benchmark_has_a_smallest_size_and_is_in_the_readme():
    folder = ROOT / "benchmarks"
    paths = [path.relative_to(folder) for path in folder.rglob("*.py") if folder / "support" not in path.parents]
    paths.remove(Path("__init__.py"))
    assert {".".join(path.with_suffix("").parts) for path in paths} == set(SMALLEST)
    assert set(map(str, paths)) <= set(re.findall(r"\]\((.*?)\)", (folder / "README.md").read_text()))


SHELL = {"RDZV_OVERRIDE": "mine", "RDZV_NOTICE_COMMAND": "mine", "PET_NNODES": "mine", "TMPDIR": "mine"}
STOP_BEFORE_THE_MODULE = """
import os, runpy

def print_variables(*_):
    print(*sorted(name for name, value in os.environ.items() if value == "mine"))

runpy._run_code = print_variables
"""


@pytest.mark.parametrize("name", SMALLEST)
def test_a_benchmark_begins_without_the_variables_of_the_shell(name, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(STOP_BEFORE_THE_MODULE)
    shell = os.environ | SHELL | {"PYTHONPATH": str(tmp_path)}
    command = [sys.executable, "-m", f"benchmarks.{name}", "--help"]

    assert subprocess.check_output(command, cwd=ROOT, env=shell, text=True, timeout=60).split() == ["TMPDIR"]


@pytest.mark.parametrize(("name", "kept"), [("recovery.whole_cost", True), ("recovery.next_step", False)])
def test_only_a_benchmark_for_gpus_sees_them(name, kept, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(STOP_BEFORE_THE_MODULE)
    shell = os.environ | {"CUDA_VISIBLE_DEVICES": "mine", "PYTHONPATH": str(tmp_path)}

    said = subprocess.check_output([sys.executable, "-m", f"benchmarks.{name}"], cwd=ROOT, env=shell, timeout=60)
    assert (b"CUDA_VISIBLE_DEVICES" in said) == kept


def test_a_process_that_only_imports_a_benchmark_keeps_its_variables():
    """A benchmark's own children do that, with the variables that it has given them."""
    command = [sys.executable, "-c", "import os, benchmarks.support.tables; print(os.environ['PET_NNODES'])"]
    assert subprocess.check_output(command, cwd=ROOT, env=os.environ | SHELL, text=True, timeout=60) == "mine\n"


def test_commands_name_benchmarks_that_exist():
    texts = "".join(
        path.read_text() for path in (ROOT / "Makefile", *ROOT.glob("benchmarks/*.md"), *ROOT.glob("docs/**/*.md"))
    )
    assert set(re.findall(r"-m benchmarks\.([\w.]+)", texts)) <= set(SMALLEST)


@pytest.mark.needs_torch
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(
            name, marks=[pytest.mark.exhaustive if name in LONGER else pytest.mark.before_release, *NEEDS.get(name, ())]
        )
        for name in SMALLEST
    ],
)
def test_a_benchmark_runs_at_its_smallest_size(name, tmp_path):
    status, said = run(name, SMALLEST[name], tmp_path)
    if name == "overhead.busy_host":  # its status judges times, which a busy machine changes
        assert said.count(" times torch's\n") == 12, said  # four measures of three launchers
    elif name == "overhead.large_node":  # the same
        assert said.count("  rdzv-core ") == 5, said
    else:
        assert status == 0, said
        assert re.search(r"\d", said)


@pytest.mark.before_release
@pytest.mark.needs_torch
@pytest.mark.parametrize("name", LONGER)
def test_a_longer_benchmark_shows_its_options(name, tmp_path):
    status, said = run(name, "--help", tmp_path)
    assert status == 0, said
    assert all(option in said for option in re.findall(r"--[\w-]+", LONGER[name]))


@pytest.mark.slow
@pytest.mark.needs_torch
def test_each_benchmark_and_each_shared_module_can_be_imported():
    """CI runs no benchmark to its end, but notices one that uses a name which has gone."""
    shared = [f"support.{path.stem}" for path in ROOT.glob("benchmarks/support/*.py")]
    modules = ", ".join(f"benchmarks.{name}" for name in (*SMALLEST, *shared))
    subprocess.run([sys.executable, "-c", f"import {modules}"], cwd=ROOT, check=True, timeout=100)


@pytest.mark.before_release
@pytest.mark.needs_torch
@pytest.mark.timeout(900)
def test_next_step_fails_without_a_time_if_a_standby_has_not_imported_torch(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("import os; os.getenv('RANK')")  # a standby must wait there
    monkeypatch.setenv("PYTHONPATH", python_path(tmp_path))

    status, said = run("recovery.next_step", "--runs=1 --variants=warm", tmp_path)

    assert status == 1, said
    assert "Warm workers cannot be measured" in said
    assert "sitecustomize.py:1" in said
    assert "mlp, warm:" not in said


def read_first_table(page: str, heading: str) -> dict[str, dict[str, str]]:
    section = (ROOT / page).read_text().partition(f"# {heading}\n")[2]
    table = re.search(r"(?m)(^\|.*\n)+", section)[0].replace("**", "").replace("`", "")
    header, *rows = (row.split(" | ") for row in re.findall(r"(?m)^\| (.*) \|$", table))
    return {title: dict(zip(header[1:], cells, strict=True)) for title, *cells in rows}


def expect_chart(name: str, chart: str) -> None:
    path = ROOT / "docs" / name
    if is_accepting():
        path.write_text(chart)

    assert path.read_text() == chart, "run `make accept`"


def test_the_chart_of_recovery_times_shows_the_table_of_the_readme():
    table = read_first_table("README.md", "How fast it recovers")
    expect_chart("recovery.svg", grouped_bars("Seconds to recover from a fault on one of three nodes", table))


def test_the_chart_of_the_whole_cost_shows_its_table():
    table = read_first_table("docs/performance.md", "The whole cost of a fault")
    parts = ["saves", "restarts", "repeated steps"]
    bars = {title: {part: float(row[part]) for part in parts} for title, row in table.items()}

    note = "A small GPT on CPUs, which loses a node each minute."
    expect_chart("whole-cost.svg", stacked_bars("Seconds that each fault costs", bars, parts, "", note))


@pytest.mark.parametrize(
    ("title", "backend", "limit"),
    [
        (f"{IDLE_TITLE}, with --nproc-per-node=1", "folder", 4),
        (f"{IDLE_TITLE}, with --nproc-per-node=1", "redis", 2),
        ("seconds of CPU time for the start", "folder", 2),
    ],
)
def test_busy_host_allows_more_only_for_an_idle_folder(title, backend, limit):
    def excesses(figure):
        rows = {title: {TORCH: [1.0], "ours": [figure]}}
        return list(describe_excesses(rows, [Kind(name="ours", backend=backend, endpoint="")]))

    assert excesses(limit) == []
    assert excesses(limit + 0.1) == [f"ours: {title}: {limit}.10 times torch's, and the limit is {limit}."]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        pytest.param([(0, 1, 0), (0, 2, 2), (0, 3, 4)], Cost(0, 0, 0), id="undisturbed"),
        pytest.param([(0, 1, 0), (0, 2, 5), (0, 3, 7)], Cost(3, 0, 0), id="a save"),
        pytest.param([(0, 1, 0), (0, 2, 2), (1, 3, 14)], Cost(0, 10, 0), id="a restart after a save"),
        pytest.param([(0, 1, 0), (0, 2, 3), (0, 3, 5), (2, 2, 17), (2, 3, 19), (2, 4, 21)], Cost(1, 10, 4), id="all"),
    ],
)
def test_whole_cost_splits_the_lost_time(lines, expected):
    steps = [{"life": life, "step": step, "at": at} for life, step, at in lines]
    assert split_lost_time(steps, step_seconds=2) == pytest.approx(expected)


def test_long_job_counts_loops_and_failures_and_times_only_the_recovered_runs(capsys):
    failed = Run(rounds=200)
    mixed = [
        Run(rounds=1, seconds=2.0, repeated_steps=50),
        Run(rounds=5, seconds=8.0, repeated_steps=50),
        failed,
        Run(was_struck=False),
    ]

    print_tables({"hang": {"mixed": mixed, "failed": [failed]}})

    assert re.findall(r"\| hang \| (.*) \|", capsys.readouterr().out) == [
        "5.0 (2.0 to 8.0) | none",
        "50 (50 to 50) | none",
        "5 (1 to 200) | 200 (200 to 200)",
        "2 of 4 | 1 of 1",  # loops
        "1 of 4 | 1 of 1",  # not recovered
        "1 of 4 | 0 of 1",  # failed before the fault
    ]


@pytest.mark.before_release
@pytest.mark.needs_torch
def test_the_fork_server_starts_torchrun_without_runpy(tmp_path):
    """A frame of runpy slows torch's rendezvous down. The traceback of an invalid argument shows the stack."""
    with ForkServer() as server:
        server.start(["--nnodes=1:2:3", "train.py"], dict(os.environ), tmp_path / "log").wait(60)

    traceback = (tmp_path / "log").read_text()
    assert "in run_launcher" in traceback
    assert "runpy" not in traceback
