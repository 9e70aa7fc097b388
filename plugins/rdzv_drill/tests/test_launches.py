"""A command that changes the workers' arguments or variables above torchrun does not pass."""

from __future__ import annotations

import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from rdzv_drill.judging.findings import Outcome
from rdzv_drill.judging.launches import changed_settings
from rdzv_drill.judging.verdict import judge
from rdzv_drill.probe.launches import describe_launch

from .starts import FIRST, REPEATED, start


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


def launch(command: str):
    """The words before ``train.py`` are variables."""
    variables, _, arguments = command.partition("train.py")
    environ = dict(word.split("=") for word in variables.split())
    return describe_launch(["train.py", *shlex.split(arguments)], environ)


def changes(old_command: str, new_command: str) -> list[str]:
    old = launch(old_command)
    Path("out/checkpoint-10").mkdir(parents=True)
    for name in ("last.pt", "out/checkpoint-2.log", "out/config-2.yaml"):
        Path(name).touch()
    return changed_settings([old], [launch(new_command)])


@pytest.mark.parametrize(
    ("old", "new", "name"),
    [
        ("train.py", "train.py --resume", "--resume"),
        ("train.py", "train.py --load last.pt", "--load"),
        ("train.py", "train.py -r", "-r"),
        ("train.py", "train.py +ckpt_path=s3://bucket/10", "+ckpt_path"),
        ("train.py", "train.py last.pt", "a positional argument"),
        ("train.py --from-scratch", "train.py", "--from-scratch"),
        ("train.py --load ''", "train.py --load out", "--load"),
        ("train.py resume=false", "train.py resume=true", "resume"),
        ("train.py --start-epoch 0", "train.py --start-epoch 3", "--start-epoch"),
        ("train.py --mode new", "train.py --mode resume", "--mode"),
        ("train.py --init=none", "train.py --init=last.pt", "--init"),
        ("train.py --model org/base", "train.py --model out/checkpoint-10/", "--model"),
        ("train.py -c 'python main.py'", "train.py -c 'python main.py --resume'", "--resume"),
        ("train.py", "RESUME=1 train.py", "RESUME"),
        ("WEIGHTS= train.py", "WEIGHTS=last.pt train.py", "WEIGHTS"),
    ],
)
def test_a_change_that_may_cause_the_resume_is_named(old, new, name):
    assert changes(old, new) == [name]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("train.py --resume last.pt", "train.py --resume last.pt"),
        ("OUT=last.pt train.py", "OUT=last.pt train.py"),
        ("train.py --port 9999", "train.py --port 29500"),
        ("train.py --name=run-2030-01-31_23:59:59", "train.py --name=run-2030-02-01_00:00:07"),
        ("train.py --note 'Thu Jan 31 23:59:59'", "train.py --note 'Fri Feb  1 00:00:07'"),
        ("train.py --id 3fa85f64-5717-4562", "train.py --id c9bf9e57-abcd-4c89"),
        ("train.py run.id=brave-otter", "train.py run.id=calm-heron"),
        ("train.py --name resume-test-1", "train.py --name resume-test-2"),
        ("train.py --export=model-1.pt", "train.py --export=model-2.pt"),
        ("train.py --log out/checkpoint-1.log", "train.py --log out/checkpoint-2.log"),
        ("train.py --config out/config-1.yaml", "train.py --config out/config-2.yaml"),
        ("MASTER_PORT=1 train.py", "MASTER_PORT=2 WANDB_RUN_ID=x train.py"),
    ],
)
def test_new_ports_time_stamps_and_run_ids_are_no_change(old, new):
    assert changes(old, new) == []


def test_several_launches_may_come_in_any_order_and_some_may_be_skipped():
    prepare, first_node, second_node = map(launch, ["train.py --prepare", "train.py --log", "train.py"])
    assert changed_settings([prepare, first_node, second_node], [second_node, first_node]) == []


def test_a_fault_of_the_resume_is_reported_in_spite_of_a_new_flag():
    first = start(FIRST, launches=(launch("train.py"),))
    with_flag = (launch("train.py --resume"),)

    assert judge(first, start(REPEATED, launches=with_flag)).outcome is Outcome.UNKNOWN
    assert judge(first, start(REPEATED, {"moments": "other"}, launches=with_flag)).outcome is Outcome.WRONG


PYTHON = shlex.quote(sys.executable)
TRAINEE = shlex.quote(str(Path(__file__).with_name("trainee.py")))
TORCHRUN = f"{PYTHON} -m torch.distributed.run --standalone --rdzv-id=$$"
CHOOSE_FLAG = "flag=bad-no-load; [ -e checkpoint.pt ] && flag=--resume"


def drill(script: str) -> subprocess.CompletedProcess[str]:
    command = [Path(sys.executable).with_name("rdzv"), "drill", "--quick", "--", "sh", "-c", script]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.before_release
@pytest.mark.needs_torch
@pytest.mark.timeout(300)
def test_a_flag_above_torchrun_gets_status_2():
    done = drill(f"{CHOOSE_FLAG}; {TORCHRUN} {TRAINEE} . $flag")

    assert done.returncode == 2, done.stdout
    assert "Your command has changed --resume" in done.stdout


@pytest.mark.before_release
@pytest.mark.needs_torch
@pytest.mark.timeout(300)
def test_a_flag_below_torchrun_passes_with_a_new_time_stamp_and_run_id():
    Path("below.sh").write_text(f'{CHOOSE_FLAG}; exec {PYTHON} {TRAINEE} . "$@" $flag')

    done = drill(f'{TORCHRUN} --no-python sh below.sh --name="$(date)" --id "$(mktemp -u)"')

    assert done.returncode == 0, done.stdout
