"""Compares a training that resumes with its checkpoint, and says what has changed. It knows no trainer."""

from __future__ import annotations

import logging
import os
import re
from dataclasses import asdict, dataclass, field, fields
from typing import Any

from rdzv_launcher.for_training import ResumeWarning, post

logger = logging.getLogger("rdzv_core.worker")


@dataclass(frozen=True, slots=True, kw_only=True)
class Feed:
    """How a trainer takes its data. A callback stores it in each checkpoint. 0 stands for an unknown number."""

    batch: int = 0
    """Samples in one step of the optimizer, over all workers."""
    samples: int = 0
    """Samples in one epoch."""
    steps: int = 0
    """Steps in one epoch. If the last samples are dropped, they depend on the number of workers too."""
    epoch: int = 0
    place: int = 0
    """Samples of ``epoch`` that are done. Transformers stores these two itself."""
    left_out: dict[str, int] = field(default_factory=dict)
    """The samples that resumes have left out, by where that was."""

    def stored(self) -> dict[str, Any]:
        """Return plain values, which load without rdzv-core."""
        return asdict(self)

    @classmethod
    def read(cls, stored: object) -> Feed:
        """Read what :meth:`stored` has returned, in any release. A missing or unusable field keeps its default."""
        if not isinstance(stored, dict):
            return cls()

        defaults = cls()
        values = {}
        for known_field in fields(cls):
            name = known_field.name
            expected_type = type(getattr(defaults, name))
            if type(stored.get(name)) is expected_type:
                values[name] = stored[name]
        return cls(**values)


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """What a resume does to the training. Batches are 0 if they are unknown."""

    step: int
    batch_before: int = 0
    batch: int = 0
    repeated: int = 0
    left_out: int = 0
    why: str = ""
    """A sentence on how the trainer comes to repeat samples, or to leave some out."""

    def describe(self) -> str:
        """Return what has changed, with the numbers and the remedy; empty if nothing has."""
        sentences = []
        knows_both_batches = self.batch_before != 0 and self.batch != 0
        if knows_both_batches and self.batch_before != self.batch:
            sentences.append(f"The global batch was {self.batch_before:,} samples, and is {self.batch:,} now.")

        effects = []
        if self.repeated > 0:
            effects.append(f"repeats about {self.repeated:,} samples")
        if self.left_out > 0:
            effects.append(f"leaves out about {self.left_out:,} samples")
        if effects:
            sentences += [self.why, f"So it {' and '.join(effects)}."]

        if not sentences:
            return ""
        return (
            f"The resume after step {self.step:,} changes the training. {' '.join(sentences)} Keep the global batch "
            "constant, and compute the data loader position from the step: see docs/trainers.md."
        )


def announce(text: str, left_out: dict[str, int]) -> None:
    """Warn of a wrong resume, if there is a ``text``. Tell the launcher of it, and of all that was ``left_out``."""
    total = sum(left_out.values())
    if text:
        warn(text)
        post(ResumeWarning(text, total))
    elif total:  # the launcher reports skipped samples at its end, however many correct resumes follow
        post(ResumeWarning(f"Earlier resumes of this training have skipped about {total:,} samples.", total))


def warn(text: str) -> None:
    """Log a warning of a callback, once on each node."""
    if os.environ.get("LOCAL_RANK", "0") == "0":
        logger.warning("RendezvousCallback: %s", text)


def warn_of_owed_evaluation(step: int) -> None:
    """Release 0.1.15 saved before an evaluation, and made up for it after the restart."""
    warn(
        f"Release 0.1.15 saved this checkpoint before the evaluation after step {step:,} was complete. That evaluation "
        "is left out, so the best model and early stopping may differ."
    )


def is_before(version: str, major: int, minor: int) -> bool:
    """Whether a version such as ``2.5.0.post0`` is older than this one."""
    numbers = tuple(int(number) for number in re.findall(r"\d+", version))
    return numbers < (major, minor)


def find_loader(state: Any, given: Any) -> Any:
    """Return the training loader of Transformers. Version 4.49 gives a callback none, but keeps it in the state."""
    return getattr(state, "train_dataloader", None) if given is None else given
