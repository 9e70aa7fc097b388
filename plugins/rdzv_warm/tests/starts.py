"""Runs a worker's command cold or warm, without a launcher. The outputs go to two files in the working folder."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from rdzv_warm.process import Command, StandbyProcess


def until(found: Callable[[], object]):
    deadline = time.monotonic() + 100
    while not (answer := found()):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    return answer


def outcome(start: Callable[[int, int], subprocess.Popen]) -> tuple[int, str, str]:
    with open("out", "w") as out, open("err", "w") as err:
        status = start(out.fileno(), err.fileno()).wait(100)
    return status, Path("out").read_text(), Path("err").read_text()


def cold(given: Command) -> tuple[int, str, str]:
    same = {"env": given.environment, "start_new_session": True}
    return outcome(lambda out, err: subprocess.Popen(given.arguments, stdout=out, stderr=err, **same))


def warm(standby: StandbyProcess, given: Command) -> tuple[int, str, str]:
    return outcome(lambda *outputs: standby.become(given, outputs))
