"""The result of a drill, and the usual remedies."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum


class Outcome(str, Enum):
    """The answer of a drill, in the order of the exit statuses."""

    RIGHT = "right"
    WRONG = "wrong"
    UNKNOWN = "unknown"

    @property
    def status(self) -> int:
        """The exit status."""
        return list(Outcome).index(self)


class Result(str, Enum):
    """What was found for one part, from the worst to the best."""

    NOT_RESTORED = "not restored"
    UNKNOWN = "unknown"
    REMARK = "remark"
    RESTORED = "restored"
    NOT_USED = "not used"


@dataclass(frozen=True, slots=True, kw_only=True)
class Remedy:
    """What usually helps, and where the manual says more."""

    text: str
    link: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """One row of the table."""

    part: str
    result: Result
    detail: str = ""
    remedy: Remedy | None = None
    ranks: tuple[int, ...] = ()
    """The ranks with this result."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Cost:
    """What the restart has cost, from the second start until the job is back at the step of the kill."""

    resumed_after: int
    steps: int
    seconds: float
    seconds_to_first_step: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """All that a drill says."""

    outcome: Outcome
    reason: str = ""
    findings: tuple[Finding, ...] = ()
    cost: Cost | None = None
    output: tuple[str, ...] = ()
    """The last lines of a job that has ended by itself."""


def _remedy(anchor: str, text: str) -> Remedy:
    return Remedy(text=text, link=f"docs/resumable.md#{anchor}")


LOAD = _remedy(
    "checkpoints", "Load the newest checkpoint at each start, without a flag, from a folder with a fixed name."
)
WEIGHTS = _remedy("checkpoints", "Save the weights in their full precision, and load all of them on each rank.")
OPTIMIZER = _remedy("checkpoints", "Save the state_dict() of each optimizer, and load it on each rank.")
SCHEDULE = _remedy(
    "checkpoints", "Save the scheduler after its step(), and load it. Or compute the rate from the step."
)
SCALER = _remedy("checkpoints", "Save and load the state_dict() of the GradScaler.")
COPIES = _remedy("checkpoints", "Save and load each copy of the model that changes, such as a moving average.")
COUNTER = _remedy("checkpoints", "Save the number of the step, and go on with the next one.")
DATA = _remedy("the-place-in-the-data", "Compute the batch from the step, and seed each shuffle and each split.")
RANDOM = _remedy("random-numbers", "To get the same random numbers, seed the generators from the step and the rank.")
