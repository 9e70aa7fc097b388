"""Reads a journal while it grows, and the end of a log."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

import msgspec

from rdzv_drill.probe.records import Update

LAST_LINES = 12
_TAIL = 64 * 1024


class JournalReader:
    """Creates the journal, and holds all that was read from it."""

    def __init__(self, path: Path) -> None:
        path.touch()
        self._path, self._offset = path, 0
        self.probed: set[int] = set()
        """The processes that have the probe."""
        self.updates: list[Update] = []
        self.steps: dict[int, int] = {}
        """The last step of each rank."""
        self.saves: set[int] = set()
        self.troubles: list[str] = []

    def read_on(self) -> None:
        """Read the new lines that are complete."""
        with self._path.open("rb") as file:
            file.seek(self._offset)
            *lines, _ = file.read().split(b"\n")
        for line in lines:
            self._offset += len(line) + 1
            try:
                self._take(*json.loads(line))
            except (ValueError, msgspec.ValidationError) as error:
                self.troubles.append(f"its journal is damaged ({error})")

    def _take(self, kind: str, value: object) -> None:
        if kind == "update":
            self.updates.append(update := msgspec.convert(value, Update))
            self.steps[update.rank] = update.step
        elif kind == "trouble":
            self.troubles.append(str(value))
        else:
            (self.probed if kind == "hello" else self.saves).add(msgspec.convert(value, int))


def last_output(log: Path) -> tuple[str, ...]:
    """Return the lines that most likely say why a job has ended: those up to its first exception, or the last."""
    lines = [line.rstrip()[:300] for line in _tail(log).splitlines() if line.strip()]
    errors = (at for at, line in enumerate(lines, 1) if re.match(r"(\[rank\d+\]: )?[\w.]*(Error|Exception)\b", line))
    return tuple(lines[: next(errors, None)][-LAST_LINES:])


def is_disturbed(log: Path) -> bool:
    """Whether a port was taken, or torchrun reports that a worker was killed, as for lack of memory."""
    return re.search(r"address already in use|exitcode\s*: -9\b", _tail(log), re.IGNORECASE) is not None


def _tail(log: Path) -> str:
    with log.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - _TAIL))
        return file.read().decode(errors="replace")
