"""torchrun uses only the last ``--rdzv-conf``. A warning names the options that it has dropped."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys

import pytest

from rdzv_launcher.launch.dropped_options import find_dropped_options


@pytest.mark.needs_torch
@pytest.mark.parametrize(
    ("flags", "variable", "dropped"),
    [
        ("", "", []),
        ("", "a=1", []),
        ("--rdzv-conf=a=1", "", []),
        ("--rdzv-conf=a=1 --rdzv-conf=a=2,b=3", "a=0", []),
        ("--rdzv-conf=b=1,a=1,c=1 --rdzv-conf=c=2", "", ["a", "b"]),
        ("--rdzv_conf a=1 --rdzv-conf b=1 --rdzv-id=job --rdzv_conf=c=1", "", ["a", "b"]),
        ("--rdzv-c a=1 --rdzv_con=b=1", "", ["a"]),
        ("--rdzv-conf=b=1", "a=1", ["a"]),
        ("--rdzv-conf=", "a=1", ["a"]),
        ("--rdzv-conf=timeout=60 --rdzv-conf=b=1", "", ["timeout"]),
        ("--rdzv-conf=b=2", "'a=1, b = 1'", ["a"]),
        ("--rdzv-conf=password=open,sesame --rdzv-conf=b=1", "", ["password"]),
    ],
)
def test_the_names_that_torchs_parser_drops_are_found(monkeypatch, flags: str, variable: str, dropped: list[str]):
    from torch.distributed.run import parse_args

    monkeypatch.setenv("PET_RDZV_CONF", variable)
    words = [*shlex.split(flags), "train.py"]
    assert find_dropped_options(parse_args(words).rdzv_conf, words, os.environ) == dropped


def test_the_flags_of_a_program_that_calls_torchrun_do_not_count():
    assert find_dropped_options("b=1", ["launch.py", "--rdzv-conf=a=1"], {}) == []


@pytest.mark.slow
@pytest.mark.needs_torch
@pytest.mark.parametrize("backend", ["rdzv-c10d", "c10d"])
def test_torchrun_warns_once_without_the_values_and_the_scripts_arguments(backend: str):
    command = [sys.executable, "-m", "torch.distributed.run", f"--rdzv-backend={backend}", "--rdzv-id=job"]
    command += ["--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    command += ["--rdzv-conf", "hang_timeout=4321s", "--rdzv-conf=join_timeout=300"]
    command += ["--no-python", "true", "--rdzv-conf=of_the_script=1"]
    variables = {"PET_RDZV_CONF": "run_key=sesame", "RDZV_OVERRIDE": "c10d"}

    log = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=True).stderr

    assert log.count("WARNING hang_timeout, run_key: no effect, because torchrun uses only the last") == 1
    assert not any(word in log for word in ("4321s", "sesame", "of_the_script"))
