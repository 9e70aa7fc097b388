"""What a job has saved, so that a restart which finds none of it is refused."""

from __future__ import annotations

from pathlib import Path


def begin(folder: Path, step: int) -> None:
    """On rank 0: a training begins after this step in this folder. Without our launcher, this does nothing.

    Raises:
        TrainingRefused: That would throw away all saves of this job.
    """


def note(folder: Path, step: int) -> None:
    """On rank 0: the save of this step is complete. Any thread may call this."""
