"""Runs a drill from the command line to its exit status."""

from __future__ import annotations

import shutil
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from rdzv_drill import report
from rdzv_drill.judging.findings import Outcome, Verdict
from rdzv_drill.judging.trials import Options, run_trials
from rdzv_drill.running.watching import Runner


def drill(command: Sequence[str], options: Options, *, as_json: bool) -> int:
    """Run a drill, print its result, and return its exit status."""
    _say("The script runs several times, and writes its real checkpoints. Give it a new output folder.")
    if not options.may_overwrite:
        _say("Older checkpoints are protected from Python code, but not from shell commands, native code or uploads.")
    _exit_cleanly_on_signals()

    folder = None  # for the logs; None while it does not exist
    try:
        folder = Path(tempfile.mkdtemp(prefix="rdzv-drill-"))
        _say(f"The output of the job goes to {folder}.")
        verdict = drill_in(folder, command, options)
    except OSError as error:  # uncaught, it would end with status 1, which says that the script resumes wrongly
        verdict = Verdict(outcome=Outcome.UNKNOWN, reason=f"The drill itself has failed: {error}")

    # After a pass, nobody needs the logs.
    if folder and verdict.outcome is Outcome.RIGHT:
        shutil.rmtree(folder, ignore_errors=True)
        folder = None

    render = report.as_json if as_json else report.as_text
    with suppress(BrokenPipeError):  # even if nobody reads the output, the exit status must tell the verdict
        print(render(verdict, folder), flush=True)  # noqa: T201
    return verdict.outcome.status


def drill_in(folder: Path, command: Sequence[str], options: Options) -> Verdict:
    """Run all starts, with their logs and journals in ``folder``, and judge them."""
    runner = Runner(command, folder, options, _say)
    verdict = run_trials(runner.run, options)
    return replace(verdict, checkpoints=runner.leftovers.existing())


def _exit_cleanly_on_signals() -> None:
    """Unwind the stack, so that the job has ended when this process has."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) == signal.SIG_DFL:  # an ignored signal stays so, as under nohup
            signal.signal(number, lambda number, _: sys.exit(128 + number))


def _say(text: str) -> None:
    with suppress(BrokenPipeError):
        print(text, file=sys.stderr, flush=True)  # noqa: T201
