"""The differences from plain torchrun that we want. ``docs/from-torch.md`` has the same rows."""

from __future__ import annotations

import re
from dataclasses import dataclass

CRASHES = ("restart", "exception", "recorded exception", "kill", "hang", "giving up")
ENDINGS = (*CRASHES, "SIGTERM")


@dataclass(frozen=True, slots=True, kw_only=True)
class Difference:
    """One row of the manual's table.

    Attributes:
        subject: Its first column.
        reason: Its last column.
        endings: Where the difference shows.
        ours: A pattern for the facts that only we have; see ``outcomes.py``.
        torchs: A pattern for the facts that only torchrun has.
    """

    subject: str
    reason: str
    endings: tuple[str, ...]
    ours: str = ""
    torchs: str = ""

    def explained(self, only_ours: set[str], only_torchs: set[str]) -> set[str]:
        """Return those of the facts that this row accounts for."""
        ours = {fact for fact in only_ours if re.fullmatch(self.ours, fact)}
        torchs = {fact for fact in only_torchs if re.fullmatch(self.torchs, fact)}
        return ours | torchs


DIFFERENCES = (
    Difference(
        subject="the log line for a failed worker",
        reason="torch's line would make a job that has recovered look failed",
        endings=CRASHES,
        torchs=r"log: failed \(exitcode",
    ),
    Difference(
        subject="the metric `workers.ROLE.failed`",
        reason="torch's agent does not see a crash that our supervisor restarts",
        endings=("restart", "giving up"),
        torchs=r"metric: workers\.default\.failed",
    ),
    Difference(
        subject="a healthy worker that the launcher has stopped",
        reason="it has not failed",
        endings=("exception", "recorded exception"),
        ours=r"event: WORKER:.*\.TERMINATED",
        torchs="failure: rank 0",
    ),
    Difference(
        subject="an exception without `@record`",
        reason="most scripts do not use `@record`",
        endings=("restart", "exception"),
        ours=r"file: .*/error\.json\.uncaught(\.short)?|error file: key \w+",
    ),
    Difference(
        subject="a job that makes no progress",
        reason="a scheduler can tell by the status that a requeue will not help",
        endings=("giving up",),
        ours="status: 70",
        torchs=(
            r"status: 1|root cause: rank 1|failure: rank 0|event: (AGENT:.*\.SUCCEEDED|WORKER:.*\.(FAILED|TERMINATED))"
            r"|metric: workers\.default\.(flakiness|run_\w+)|file: attempt_2/.*|variable: .* in attempt 2 of rank \d"
        ),
    ),
    Difference(
        subject="the workers' variables",
        reason="they number the round, and connect a worker to its launcher",
        endings=ENDINGS,
        ours=r"variable: RDZV_(ROUND|WORKER_(BOARD|REFUSAL|REMARK|SAVES|STORE))=.*",
    ),
)
