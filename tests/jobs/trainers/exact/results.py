"""What the trainings of a seed have ended with, and the totals of many seeds. This module needs no torch."""

from __future__ import annotations

from dataclasses import dataclass, field, replace


@dataclass(frozen=True)
class Ending:
    """How one rank has ended. The strings for models are digests of their bits."""

    step: int
    last: str | None = None
    best: str | None = None
    error: str | None = None
    memory: str | None = None
    """All parameters, buffers and optimizer states at the end."""
    right_best: str | None = field(default=None, compare=False)
    """What ``best`` should be after an undisturbed job, by the job's own notes. None if the trainer is trusted."""

    def __str__(self) -> str:
        if self.error:
            return f"fails after step {self.step} with {self.error}"
        return f"ends at step {self.step}, last {self.last}, best {self.best}, memory {self.memory}"


Endings = tuple[Ending, ...]
"""One for each rank."""


def describe(endings: Endings) -> str:
    return "; another rank ".join(dict.fromkeys(map(str, endings)))


def has_failed(endings: Endings) -> bool:
    return any(ending.error for ending in endings)


@dataclass(frozen=True)
class Resume:
    interruptions: str
    endings: Endings
    follows_save_at_notice: bool = False


@dataclass(frozen=True)
class Trial:
    """An undisturbed job, and its resumes."""

    undisturbed: Endings
    resumes: list[Resume]

    @property
    def inexact(self) -> list[Resume]:
        return [resume for resume in self.resumes if resume.endings != self.undisturbed]


def corrected(endings: Endings) -> Endings:
    """Return how a job of the trainer alone would have ended with the right best model."""
    return tuple(replace(ending, best=ending.right_best or ending.best) for ending in endings)


@dataclass
class Totals:
    """Counts the trials with our callbacks, or those without them."""

    resumes: int = 0
    exact: int = 0
    saves_at_notice: int = 0
    compared: int = 0
    """Undisturbed jobs that have run both with and without our callbacks."""
    changed: int = 0
    refused: int = 0
    """Undisturbed jobs that fail before their first step, but only with our callbacks."""
    broken: int = 0
    """Seeds without a verdict: the undisturbed job of the trainer alone has failed, or a rank has hung or died."""

    @property
    def is_flawless(self) -> bool:
        return self.exact == self.resumes and not (self.changed or self.refused or self.broken)

    def count_resumes(self, trial: Trial) -> list[str]:
        """Count the resumes of a trial, and return a line for each inexact one."""
        self.resumes += len(trial.resumes)
        self.exact += len(trial.resumes) - len(trial.inexact)
        self.saves_at_notice += len([resume for resume in trial.resumes if resume.follows_save_at_notice])
        return [f"INEXACT after {resume.interruptions}: {describe(resume.endings)}" for resume in trial.inexact]

    def compare_undisturbed(self, ours: Endings, alone: Endings) -> list[str]:
        """Count an undisturbed job, and return a line if our callbacks have changed or refused it."""
        self.compared += 1
        if ours == corrected(alone):
            return []

        if all(ending.error and ending.step == 0 for ending in ours):
            self.refused += 1
            return [f"REFUSED: {ours[0].error}"]
        self.changed += 1
        return [f"CHANGED: without our callbacks, it {describe(corrected(alone))}"]

    def __str__(self) -> str:
        parts = [f"{self.exact} of {self.resumes} resumes are exact"]
        if self.resumes:
            parts[0] += f" ({1000 * self.exact // self.resumes / 10}%)"  # rounds down, so 100% means all
        if self.compared:
            parts.append(f"{self.saves_at_notice} follow a save at a notice")
            parts.append(f"of {self.compared} undisturbed jobs, {self.changed} changed and {self.refused} were refused")
        if self.broken:
            parts.append(f"{self.broken} seeds are BROKEN")
        return "; ".join(parts)
