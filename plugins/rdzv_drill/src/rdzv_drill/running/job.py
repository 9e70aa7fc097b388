"""Runs the job's command once, below a keeper: a parent process that reports its end, and kills the job.

The command's environment loads the probe, the drill's code inside the job.
"""

from __future__ import annotations

import json
import os
import select
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from rdzv_drill import probe
from rdzv_drill.probe.journal import GUARD_BEFORE, INTERRUPT, IS_RESTART, JOURNAL
from rdzv_drill.probe.records import Save
from rdzv_drill.running.processes import descendants

_KEEPER = (
    "import sys; sys.path[:] = sys.argv[1].split(':'); import json; from rdzv_drill.running.keeper import keep; "
    "keep(sys.argv[3:], json.loads(sys.argv[2]))"
)
"""It takes our path: with ``-c`` or ``-m`` alone, a file in the job's folder could hide a module."""


def variables_for(
    journal: Path, *, guard_before: int, to_interrupt: Save | None, previous: tuple[float, float] | None
) -> dict[str, str]:
    """Return the environment variables that load the probe into each Python of the job, and tell it what to do.

    It reports into ``journal``, and protects checkpoints older than ``guard_before``. ``to_interrupt`` is the earliest
    save in which to stop the job. ``previous`` says when the job's last run trained.
    """
    path = [str(Path(probe.__file__).with_name("site")), os.environ.get("PYTHONPATH")]
    return {
        "PYTHONPATH": os.pathsep.join(filter(None, path)),
        "PYTHONUNBUFFERED": "1",  # or the kill would drop the end of the log
        JOURNAL: str(journal),
        GUARD_BEFORE: str(guard_before),
        INTERRUPT: json.dumps([to_interrupt, previous or (0, 0)], default=vars),
        IS_RESTART: "1" if previous else "",
    }


class Job:
    """A context manager. When it is left, all processes of the job have ended."""

    def __init__(self, command: Sequence[str], variables: Mapping[str, str], log: Path) -> None:
        with log.open("wb") as output:
            self._keeper = subprocess.Popen(
                [sys.executable, "-c", _KEEPER, ":".join(sys.path), json.dumps(variables), *command],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=output,
                start_new_session=True,
            )
        self._status_or_error: int | str | None = None

    def __enter__(self) -> Job:
        return self

    def __exit__(self, *_: object) -> None:
        self._keeper.communicate()  # closes its input, and waits until it has killed the job

    def status_or_error(self) -> int | str | None:
        """Return the command's exit status, or why it did not start; None while it runs."""
        assert self._keeper.stdout
        if self._status_or_error is None:
            readable, _, _ = select.select([self._keeper.stdout], [], [], 0)
            if readable:
                line = self._keeper.stdout.readline()
                self._status_or_error = json.loads(line) if line else "the process that keeps the job has ended"
        return self._status_or_error

    def processes(self) -> list[int]:
        """Return the ids of the job's living processes."""
        return descendants(self._keeper.pid)
