"""Writes a verdict for people and for programs."""

from __future__ import annotations

import json
import os
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from rdzv_drill.judging.findings import Cost, Finding, Leftover, Outcome, Verdict

HEADLINES = {
    Outcome.WRONG: "The script does not resume correctly.",
    Outcome.UNKNOWN: "The drill cannot tell whether the script resumes correctly.",
}


def as_text(verdict: Verdict, logs: Path | None) -> str:
    """Return a table, the remedies, the gaps, the checkpoints and the cost. The last line is the verdict."""
    untried = [f"{item.what}: {item.how}" for item in verdict.not_tried]
    sections = [
        _listing("The last output of the job:", verdict.output),
        _table(verdict.findings),
        _remedies(verdict.findings),
        _listing("Not tried:", untried),
        _listing("The drill left these checkpoints, and the real job would find them:", _files(verdict.checkpoints)),
        _conclusion(verdict, logs),
    ]
    paragraphs = ["\n".join(lines) for lines in sections if lines]
    return "".join(f"\n{paragraph}\n" for paragraph in paragraphs).rstrip()


def as_json(verdict: Verdict, logs: Path | None) -> str:
    """Return one JSON object."""
    fields = asdict(verdict)
    outcome = {"verdict": fields.pop("outcome"), "status": verdict.outcome.status}
    return json.dumps({**outcome, **fields, "logs": str(logs) if logs else None}, indent=2)


def _table(rows: Sequence[Finding]) -> list[str]:
    width = max((len(row.part) for row in rows), default=0)
    return [f"{row.part:{width}}  {row.result.value:12}  {row.detail}".rstrip() for row in rows]


def _remedies(rows: Sequence[Finding]) -> list[str]:
    distinct = dict.fromkeys(row.remedy for row in rows if row.remedy)
    return [f"{remedy.text} See {remedy.link}" for remedy in distinct]


def _conclusion(verdict: Verdict, logs: Path | None) -> list[str]:
    lines = []
    if verdict.cost:
        lines.append(_cost(verdict.cost))
    if logs:
        lines.append(f"The logs are in {logs}.")
    headline = HEADLINES.get(verdict.outcome, "")
    lines.append(f"{headline} {verdict.reason}".strip())
    return lines


def _listing(title: str, lines: Sequence[str]) -> list[str]:
    return [title, *(f"  {line}" for line in lines)] if lines else []


def _files(checkpoints: Sequence[Leftover]) -> list[str]:
    """Return a line for each folder."""
    folders = defaultdict(list)
    for checkpoint in checkpoints:
        folder, name = os.path.split(checkpoint.path)  # Path() would drop a slash of a URL
        folders[folder].append(f"{name} (damaged)" if checkpoint.is_damaged else name)
    return [f"{folder}: {', '.join(names)}" for folder, names in folders.items()]


def _cost(cost: Cost) -> str:
    steps = "1 step" if cost.steps == 1 else f"{cost.steps} steps"
    return (
        f"The job resumed after step {cost.resumed_after}. The restart has cost {steps} and {cost.seconds:.1f} s, "
        f"of which {cost.seconds_to_first_step:.1f} s passed until the first step."
    )
