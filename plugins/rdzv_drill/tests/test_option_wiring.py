"""Each flag of ``rdzv drill`` arrives where it is used. No test here starts a job."""

from __future__ import annotations

from contextlib import redirect_stderr
from io import StringIO
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from rdzv_drill.probe.journal import GUARD_BEFORE

from rdzv_core.command import main
from tests.plugin_wiring import check_flag, check_table, first_call, flags_of, printed
from tests.wiring import Row

from .starts import FIRST, REPEATED, start


def job(line):
    """How the first start begins."""
    command, variables, _ = first_call("rdzv_drill.running.watching.Job", main, line).args
    return SimpleNamespace(command=command, guards_old_checkpoints=variables[GUARD_BEFORE] != "0")


def seconds_for_a_step(line):
    with patch("rdzv_drill.running.watching.Job"):
        return first_call("rdzv_drill.running.watching.ending_of", main, line).args[1]


def drill(line):
    """A drill of two made-up starts. Return the goal of each, and the output."""
    starts = [start(FIRST), start(REPEATED, save_steps=())]
    with patch("rdzv_drill.running.watching.Runner.run", side_effect=starts) as run, redirect_stderr(StringIO()) as log:
        report = printed(main, line)
    first, second = (call.args[0] for call in run.call_args_list)
    return SimpleNamespace(first=first, second=second, report=report, log=log.getvalue())


FLAGS = [
    Row("--kill-at=17", lambda line: drill(line).first.fewest_steps, 17),
    Row("--quick", lambda line: drill(line).second.awaits_save, False),
    Row("--quick", lambda line: "without --quick" in drill(line).report, True),
    Row("--overwrite", lambda line: job(line).guards_old_checkpoints, False),
    Row("--overwrite", lambda line: "checkpoints are protected" in drill(line).log, False),
    Row("--timeout=41", seconds_for_a_step, 41),
    Row("--timeout=42", lambda line: drill(line).second.most_seconds, 42),
    Row("--json", lambda line: drill(line).report[0], "{"),
    Row("command=python", lambda line: job(line).command, ["python", "train.py"], given="--"),
]


@pytest.mark.parametrize("row", FLAGS, ids=str)
def test_flag_reaches_the_code_that_uses_it(row, monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("rdzv_drill.drill.signal", Mock())  # the drill's handlers would stay in this process
    check_flag(row, lambda line: ["drill", *line, "train.py"])


@pytest.mark.parametrize(("flag", "value"), [("--kill-at", "1"), ("--timeout", "0")])
def test_a_value_that_is_too_small_is_refused(flag, value, capsys):
    with pytest.raises(SystemExit):
        first_call("rdzv_drill.drill.drill", main, ["drill", flag, value, "train.py"])
    assert f"{flag} must be" in capsys.readouterr().err


def test_each_flag_has_a_row():
    check_table(FLAGS, flags_of(main, "drill"), __file__)
