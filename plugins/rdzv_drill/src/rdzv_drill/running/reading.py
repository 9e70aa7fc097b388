"""Reads a journal while it grows, and the end of a log."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

import msgspec

from rdzv_drill.probe.journal import GATE
from rdzv_drill.probe.records import Interruption, Save, Update
from rdzv_drill.running.leftovers import Leftovers

LAST_LINES = 12
_TAIL = 64 * 1024
_EXCEPTION = re.compile(r"(\[rank\d+\]: )?[\w.]*(Error|Exception)\b")
_STOPPING = re.compile(r"Sending process \d+ closing signal")
_LAUNCHER_REPORT = re.compile(r"elastic.*failed \(exitcode")


class JournalReader:
    """Creates the journal, and holds all that was read from it."""

    def __init__(self, path: Path, leftovers: Leftovers) -> None:
        self._gate, self._leftovers = Path(f"{path}{GATE}"), leftovers
        self._gate.touch()
        path.touch()
        self._path, self._offset = path, 0
        self.probed: set[int] = set()
        """The processes that have the probe."""
        self.updates: list[Update] = []
        self.latest: dict[int, Update] = {}
        """The last update of each rank."""
        self._saves: set[Save] = set()
        self.writers: set[int] = set()
        """The threads that have written tensors during the training."""
        self.interruption: Interruption | None = None
        self.has_graph = False
        self.guarded: list[str] = []
        self.troubles: list[str] = []

    @property
    def background_writers(self) -> set[int]:
        """The writers that make no steps."""
        return self.writers - {update.thread for update in self.latest.values()}

    def saves(self, *, needs_optimizer: bool = False) -> tuple[int, ...]:
        """Return the steps of the saves before any interruption, in order."""
        steps = sorted({save.step for save in self._saves if save.has_optimizer >= needs_optimizer})
        return tuple(step for step in steps if not self.interruption or step < self.interruption.step)

    def open_gate(self, turn: int) -> None:
        """Let the job continue after this update."""
        os.truncate(self._gate, turn)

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
        match kind:
            case "hello":
                self.probed.add(msgspec.convert(value, int))
            case "update":
                self.updates.append(update := msgspec.convert(value, Update))
                self.latest[update.rank] = update
            case "save":
                self._saves.add(msgspec.convert(value, Save))
            case "write" if self.updates:
                path, thread = msgspec.convert(value, tuple[str, int])
                self.writers.add(thread)
                self._leftovers.note_write(path)
            case "rename":
                self._leftovers.note_rename(*msgspec.convert(value, tuple[str, str]))
            case "interruption":
                self.interruption = msgspec.convert(value, Interruption)
                self._leftovers.note_write(self.interruption.path, is_interrupted=self.interruption.is_damaged)
            case "graph":
                self.has_graph = True
            case "guarded":
                self.guarded.append(str(value))
            case "trouble":
                self.troubles.append(str(value))


def last_output(log: Path) -> tuple[str, ...]:
    """Return the lines that most likely say why a job has ended: up to its first exception, or to torchrun's report."""
    lines = [line.rstrip()[:300] for line in _tail(log).splitlines() if line.strip() and not _STOPPING.search(line)]
    for at, line in enumerate(lines):
        if _EXCEPTION.match(line) or _LAUNCHER_REPORT.search(line):
            return tuple(lines[: at + 1][-LAST_LINES:])
    return tuple(lines[-LAST_LINES:])


def is_disturbed(log: Path) -> bool:
    """Whether a port was taken, or torchrun reports that a worker was killed, as for lack of memory."""
    return re.search(r"address already in use|exitcode\s*: -9\b", _tail(log), re.IGNORECASE) is not None


def _tail(log: Path) -> str:
    with log.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - _TAIL))
        return file.read().decode(errors="replace")
