"""Judges a restart by the promise in docs/trainers.md, and compares it with the trainer's own resume."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

STEPS_OF_A_RESTART = 2
"""So a restarted job saves once more, and its trainer deletes old checkpoints."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Restart:
    setup: str
    kill: str
    before: list[int]
    """The steps of the complete checkpoints that the restart finds, in any folder."""
    last_finished_save: int
    """The step of the last save before the interrupted one; 0 if there was none."""
    rollback_to: int | None
    began_alone: int | None
    """Where the trainer's own resume begins; None if it fails."""
    began: int | None
    error: str | None
    warnings: list[str]
    after: list[int]


class Verdict(Enum):
    WRONG_ROLLBACK = "does not go back to the step that the user has chosen"
    STARTS_OVER_SILENTLY = "begins at step 0 beside a complete checkpoint, without a warning"
    GOES_BACK_SILENTLY = "goes back by more than the interrupted save, without a warning"
    GOES_BACK = "goes back by more than the interrupted save, with a warning"
    DESTROYS = "loses a complete checkpoint whose step it has not reached"
    TAKES_INCOMPLETE = "resumes from an incomplete checkpoint"
    FAILS = "fails, although the trainer alone starts"
    IS_REFUSED = "is refused, and keeps its checkpoints"
    SKIPS_A_SAVE = "skips the interrupted save, which the trainer alone finds complete"


def is_refusal(error: str | None) -> bool:
    return (error or "").startswith("TrainingRefused")


def judge(restart: Restart) -> set[Verdict]:
    """Return all that is wrong with a restart, or worse than with the trainer alone."""
    began = restart.began
    if restart.rollback_to is not None:
        return set() if began == restart.rollback_to else {Verdict.WRONG_ROLLBACK}

    if is_refusal(restart.error):
        return {Verdict.IS_REFUSED if restart.after == restart.before else Verdict.DESTROYS}

    is_alone_sound = restart.began_alone == 0 or restart.began_alone in restart.before
    if began is None:
        return {Verdict.FAILS} if is_alone_sound else set()

    verdicts = set()
    if began == 0 and restart.before and not restart.warnings:
        verdicts.add(Verdict.STARTS_OVER_SILENTLY)

    if began < restart.last_finished_save:
        verdicts.add(Verdict.GOES_BACK if restart.warnings else Verdict.GOES_BACK_SILENTLY)
    elif is_alone_sound and began < restart.began_alone:
        verdicts.add(Verdict.SKIPS_A_SAVE)

    if any(step > began + STEPS_OF_A_RESTART and step not in restart.after for step in restart.before):
        verdicts.add(Verdict.DESTROYS)
    if began != 0 and began not in restart.before:
        verdicts.add(Verdict.TAKES_INCOMPLETE)
    return verdicts
