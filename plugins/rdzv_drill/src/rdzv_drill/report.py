"""Writes a verdict for people and for programs."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

from rdzv_drill.judging.findings import Cost, Outcome, Verdict

HEADLINES = {
    Outcome.RIGHT: "The script resumes rightly.",
    Outcome.WRONG: "The script does not resume rightly.",
    Outcome.UNKNOWN: "The drill cannot tell whether the script resumes rightly.",
}


def as_text(verdict: Verdict, logs: Path | None) -> str:
    """Return a table, the remedies and the cost. The last line is the verdict."""
    width = max((len(finding.part) for finding in verdict.findings), default=0)
    rows = [f"{one.part:{width}}  {one.result.value:12}  {one.detail}".rstrip() for one in verdict.findings]
    remedies = [f"{one.text} See {one.link}" for one in dict.fromkeys(row.remedy for row in verdict.findings) if one]
    output = ["The last output of the job:", *(f"  {line}" for line in verdict.output)] if verdict.output else []
    end = [
        *([_cost(verdict.cost)] if verdict.cost else []),
        *([f"The logs are in {logs}."] if logs else []),
        f"{HEADLINES[verdict.outcome]} {verdict.reason}".rstrip(),
    ]
    return "".join("\n" + "\n".join(lines) + "\n" for lines in (output, rows, remedies, end) if lines).rstrip()


def as_json(verdict: Verdict, logs: Path | None) -> str:
    """Return one JSON object."""
    fields = asdict(verdict)
    outcome = {"verdict": fields.pop("outcome"), "status": verdict.outcome.status}
    return json.dumps({**outcome, **fields, "logs": logs and str(logs)}, indent=2)


def _cost(cost: Cost) -> str:
    steps = "1 step" if cost.steps == 1 else f"{cost.steps} steps"
    return (
        f"The job went on after step {cost.resumed_after}. The restart has cost {steps} and {cost.seconds:.1f} s, "
        f"of which {cost.seconds_to_first_step:.1f} s passed until the first step."
    )
