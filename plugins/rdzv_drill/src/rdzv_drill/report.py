"""Writes a verdict for people and for programs."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from rdzv_drill.judging.findings import Cost, Leftover, Outcome, Verdict

HEADLINES = {
    Outcome.WRONG: "The script does not resume correctly.",
    Outcome.UNKNOWN: "The drill cannot tell whether the script resumes correctly.",
}


def as_text(verdict: Verdict, logs: Path | None) -> str:
    """Return a table, the remedies, the gaps, the checkpoints and the cost. The last line is the verdict."""
    width = max((len(finding.part) for finding in verdict.findings), default=0)
    rows = [f"{one.part:{width}}  {one.result.value:12}  {one.detail}".rstrip() for one in verdict.findings]
    remedies = [f"{one.text} See {one.link}" for one in dict.fromkeys(row.remedy for row in verdict.findings) if one]
    output = _listing("The last output of the job:", verdict.output)
    untried = _listing("Not tried:", [f"{one.what}: {one.how}" for one in verdict.not_tried])
    left = _listing("The drill left these checkpoints, and the real job would find them:", _files(verdict.checkpoints))
    end = [
        *([_cost(verdict.cost)] if verdict.cost else []),
        *([f"The logs are in {logs}."] if logs else []),
        f"{HEADLINES.get(verdict.outcome, '')} {verdict.reason}".strip(),
    ]
    sections = output, rows, remedies, untried, left, end
    return "".join("\n" + "\n".join(lines) + "\n" for lines in sections if lines).rstrip()


def as_json(verdict: Verdict, logs: Path | None) -> str:
    """Return one JSON object."""
    fields = asdict(verdict)
    outcome = {"verdict": fields.pop("outcome"), "status": verdict.outcome.status}
    return json.dumps({**outcome, **fields, "logs": logs and str(logs)}, indent=2)


def _listing(title: str, lines: Sequence[str]) -> list[str]:
    return [title, *(f"  {line}" for line in lines)] if lines else []


def _files(checkpoints: Sequence[Leftover]) -> list[str]:
    """Return a line for each folder."""
    folders = defaultdict(list)
    for one in checkpoints:
        folders[Path(one.path).parent].append(Path(one.path).name + " (damaged)" * one.is_damaged)
    return [f"{folder}: {', '.join(names)}" for folder, names in folders.items()]


def _cost(cost: Cost) -> str:
    steps = "1 step" if cost.steps == 1 else f"{cost.steps} steps"
    return (
        f"The job resumed after step {cost.resumed_after}. The restart has cost {steps} and {cost.seconds:.1f} s, "
        f"of which {cost.seconds_to_first_step:.1f} s passed until the first step."
    )
