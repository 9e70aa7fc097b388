"""``make test-gpu`` without GPUs: its cases on the stand-in, and its report."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.dist.copies import copy_tree
from tests.dist.outside import run
from tests.jobs.fork_server import ForkServer
from tests.jobs.gpu.cases import CASES
from tests.jobs.gpu.report import Result, anonymous, play, table
from tests.jobs.gpu.scenes import ONE_GPU, STAND_IN, TWO_GPUS, Case, Scene
from tests.jobs.snippets import NO_PAUSES
from tests.tiers import before_release

DETAILS = {
    "kill-with-handler": "SIGKILL ended it",
    "out-of-memory": "out-of-memory: [rank1]: torch.OutOfMemoryError: CUDA out of memory.",
    "sleeping-loader": "rank 1 on 127.0.0.2",
    "nccl-timeout": "rank 0 was killed by SIGABRT (Watchdog caught collective operation timeout",
}
"""What the report must say of the stand-in. A real card may differ in these and still be right."""
PLAYABLE = [case for case in CASES[1:] if STAND_IN in case.runs_on]
IN_CI = {"kill-with-handler", "nccl-timeout"}


@pytest.fixture(scope="module")
def fork_server():
    with ForkServer() as server:
        yield server


def command(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    words, root = [sys.executable, "-m", "tests.jobs.gpu", *arguments], Path(__file__).parents[3]
    return subprocess.run(words, cwd=root, env=os.environ | environment, capture_output=True, text=True, timeout=500)


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.needs_torch
@pytest.mark.needs_trainers
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    "case", [case if case.name in IN_CI else before_release(case) for case in PLAYABLE], ids=lambda case: case.name
)
def test_a_case_is_right(case, tmp_path, fork_server):
    scene = Scene(tmp_path / "job", fork_server, on=STAND_IN)
    if case.name in ("warm-workers", "checkpoints"):
        (tmp_path / "sitecustomize.py").write_text(NO_PAUSES)
        path = os.pathsep.join(filter(None, [str(tmp_path), os.getenv("PYTHONPATH")]))
        scene.job.environment = {**scene.job.environment, "PYTHONPATH": path}
    result = play(case, scene)
    assert result.is_right, f"{result.seen}\n{scene.job.story()}"
    assert result.seconds > 0
    if case.name in DETAILS:
        assert DETAILS[case.name] in table("", [result])


def test_each_detail_belongs_to_a_case():
    assert DETAILS.keys() | IN_CI <= {case.name for case in PLAYABLE}


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.needs_torch
@pytest.mark.timeout(600)
def test_the_command_plays_the_first_case_and_says_that_it_used_no_gpu():
    done = command("--stand-in", "--only", CASES[0].name, "send-recv")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "No GPU was used" in done.stdout
    assert f"| {CASES[0].name} | right |" in done.stdout
    assert "| send-recv | not run |" in done.stdout


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.needs_torch
def test_without_gpus_the_command_says_so_and_fails():
    done = command(CUDA_VISIBLE_DEVICES="")
    assert (done.returncode, done.stdout) == (2, "")
    assert "Nothing was tested. This needs a GPU" in done.stderr


@pytest.mark.exhaustive
@pytest.mark.needs_torch
@pytest.mark.timeout(600)
def test_the_volunteers_torch_is_used_beside_a_fresh_install(tmp_path):
    copy_tree(tree := tmp_path / "clone")
    run("sh", "scripts/own_torch.sh", sys.executable, tmp_path / "own", cwd=tree)
    program = "import rdzv_folder, torch; print(rdzv_folder.__file__, torch.__file__, sep='\\n')"
    ours, of_torch = run(tmp_path / "own/bin/python", "-c", program, cwd=tmp_path).splitlines()
    assert (ours.startswith(str(tree)), of_torch.startswith(str(tmp_path))) == (True, False)


def test_a_case_that_cannot_be_played_is_wrong(tmp_path):
    case = Case(name="any", expected="it trains", play=lambda _: {}["step"])
    report = table("", [play(case, Scene(tmp_path, ForkServer(), on=STAND_IN))])
    assert "| any | WRONG | it trains | not completed: KeyError: 'step' |  |" in report


@pytest.mark.before_release
def test_the_report_says_what_the_stand_in_replaces_and_what_has_not_run(tmp_path):
    mocked = Case(name="mocked", expected="it trains", play=lambda _: "it trains", stand_in="a mock")
    large = Case(name="large", expected="it trains", play=lambda _: "it trains", runs_on=(TWO_GPUS,))

    def report_on(ground: str) -> str:
        return table("", [play(mocked, Scene(tmp_path, ForkServer(), on=ground))], [large])

    assert "| mocked | right | it trains | it trains (stand-in: a mock) |" in report_on(STAND_IN)
    assert "| mocked | right | it trains | it trains |" in report_on(ONE_GPU)
    assert "| large | not run | it trains | it needs two GPUs |" in report_on(ONE_GPU)


def test_the_report_names_no_host(monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "gpu-7")
    line = f"gpu-7:41:41 NCCL WARN gpu-7.lab.example<4711> 10.1.2.3:80 [fe80::1] {Path.home()}/train.py"
    report = table("", [Result(case=CASES[0], seen=line, seconds=1.0, errors=[line])])
    assert report.count("HOST:41:41 NCCL WARN HOST<4711> ADDRESS:80 [ADDRESS] ~/train.py") == 2
    harmless = "127.0.0.2 at 17:40:34.2 in c10::Error, NCCL version 2.27.5"
    assert anonymous(harmless) == harmless
