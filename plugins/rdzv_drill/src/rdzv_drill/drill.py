"""The course of a drill: two starts, and their verdict."""

from __future__ import annotations

import shutil
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from rdzv_drill import report
from rdzv_drill.judging.findings import Outcome, Verdict
from rdzv_drill.judging.verdict import judge, obstacle, steps_to_repeat
from rdzv_drill.running.watching import run_start


def drill(command: Sequence[str], *, kill_at: int, timeout: float, as_json: bool) -> int:
    """Run a drill, print its result, and return its exit status."""
    _say("The script runs twice, and writes its real checkpoints. Give it a new output folder.")
    for number in (signal.SIGTERM, signal.SIGHUP):  # so that the job has ended when this process has
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, lambda number, _: sys.exit(128 + number))
    folder = None
    try:
        folder = Path(tempfile.mkdtemp(prefix="rdzv-drill-"))
        _say(f"The output of the job goes to {folder}/first.log and second.log.")
        verdict = start_twice(command, folder, kill_at, timeout)
    except OSError as error:  # the status 1 of other commands would blame the script
        verdict = Verdict(outcome=Outcome.UNKNOWN, reason=f"The drill itself has failed: {error}")
    if folder and verdict.outcome is Outcome.RIGHT:
        shutil.rmtree(folder, ignore_errors=True)
        folder = None
    with suppress(BrokenPipeError):  # the status must still tell the verdict
        print((report.as_json if as_json else report.as_text)(verdict, folder), flush=True)  # noqa: T201
    return verdict.outcome.status


def start_twice(command: Sequence[str], folder: Path, kill_at: int, timeout: float) -> Verdict:
    """Run both starts, with their logs and journals in ``folder``, and judge them."""
    _say(f"First start: it runs until step {kill_at}.")
    first = run_start(command, folder / "first", kill_at, timeout, _say, is_restart=False)
    if verdict := obstacle(first):
        return verdict
    steps = steps_to_repeat(first)
    _say(f"Killed the job at step {kill_at}. Second start: it runs for {steps} steps.")
    return judge(first, run_start(command, folder / "second", steps, timeout, _say, is_restart=True))


def _say(text: str) -> None:
    with suppress(BrokenPipeError):
        print(text, file=sys.stderr, flush=True)  # noqa: T201
