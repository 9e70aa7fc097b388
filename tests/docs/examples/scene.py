"""Directs the workers of a job that runs endings.py."""

from __future__ import annotations

from pathlib import Path

PROGRAM = Path(__file__).with_name("endings.py")

ENDINGS = {"finish": 0, "long save": 0, "save fails once": 0, "save always fails": 70, "hopeless": 70}
"""What the workers can be told, and the job's exit status."""


class Scene:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.environment = {"SCENE": str(folder)}
        self.forget()

    def end(self, ending: str) -> None:
        (self.folder / "ending").write_text(ending)

    def count(self, text: str) -> int:
        """How often workers have said this."""
        return (self.folder / "said").read_text().count(text)

    def trains_on(self, workers: int) -> bool:
        return all(self.count(f"trains as {rank} of {workers}") for rank in range(workers))

    def forget(self) -> None:
        (self.folder / "said").write_text("")
