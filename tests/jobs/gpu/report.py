"""Plays a case, and writes the results as a table that can be published."""

from __future__ import annotations

import ipaddress
import re
import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tests.jobs.gpu.scenes import Case, Scene

MOST_LINES, LONGEST_LINE = 6, 400
"""Of the error lines of one case."""

_ADDRESS = re.compile(r"(?<![\w.])\d{1,3}(?:\.\d{1,3}){3}(?!\.?\d)|(?<![\w:])[0-9a-f]*(?::[0-9a-f]*){2,7}(?![\w:])")


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    case: Case
    seen: str
    seconds: float | None
    errors: Sequence[str]
    backend: str = ""

    @property
    def is_right(self) -> bool:
        return self.seen.startswith(self.case.expected)


def play(case: Case, scene: Scene) -> Result:
    """Play a case, and end all its processes. One that cannot be played is wrong: the other cases still count."""
    with scene.job:
        try:
            seen = case.play(scene)
        except Exception as error:
            seen = f"not completed: {type(error).__name__}: {str(error).partition(chr(10))[0]}"
    if scene.is_stand_in and case.stand_in:
        seen += f" (stand-in: {case.stand_in})"
    return Result(case=case, seen=seen, seconds=scene.seconds, errors=scene.error_lines(), backend=scene.backend)


def table(versions: str, results: Sequence[Result], left_out: Sequence[Case] = ()) -> str:
    """Return the report in Markdown. ``left_out`` are the chosen cases that cannot run here."""
    if backends := sorted({result.backend for result in results} - {""}):
        versions += f" torch's NCCL backend: {', '.join(backends)}."
    lines = [versions, "", "| case | result | expected | seen | seconds |", "|---|---|---|---|---|"]
    for result in results:
        seconds = "" if result.seconds is None else f"{result.seconds:.1f}"
        seen = anonymous(result.seen).replace("|", "\\|")
        cells = result.case.name, "right" if result.is_right else "WRONG", result.case.expected, seen, seconds
        lines.append(f"| {' | '.join(cells)} |")
    for case in left_out:
        lines.append(f"| {case.name} | not run | {case.expected} | it needs {' or '.join(case.runs_on)} | |")

    errors = [
        f"{result.case.name}: {anonymous(line)[:LONGEST_LINE]}"
        for result in results
        for line in result.errors[:MOST_LINES]
    ]
    return "\n".join([*lines, "", "Error lines:", "", "```text", *errors, "```"])


def anonymous(text: str) -> str:
    """Remove this machine's name, its addresses and the user's home folder."""
    name = re.escape(socket.gethostname().partition(".")[0])
    text = re.sub(rf"(?<![\w-]){name}(\.[\w-]+)*(?![\w-])", "HOST", text.replace(f"{Path.home()}/", "~/"))
    return _ADDRESS.sub(_unless_loopback, text)


def _unless_loopback(found: re.Match[str]) -> str:
    with suppress(ValueError):  # such as a time of day
        return found[0] if ipaddress.ip_address(found[0]).is_loopback else "ADDRESS"
    return found[0]
