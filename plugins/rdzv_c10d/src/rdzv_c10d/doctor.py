"""``python -m rdzv_c10d.doctor HOST:PORT``: the checks of ``rdzv doctor``, in the form of the first version."""

from __future__ import annotations

import argparse
import json
import secrets
import sys
from dataclasses import asdict, dataclass

from rdzv_core.command.doctor import diagnose
from rdzv_core.runs import open_run

__all__ = ["Finding", "examine", "main"]

_ALWAYS_SHOWN = ("name", "port", "address", "access")
"""The other checks are shown only if they fail."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """The result of one check."""

    what: str
    well: bool
    seen: str
    advice: str = ""


def examine(endpoint: str, *, machine: object = None, patience: float = 0.0) -> tuple[Finding, ...]:  # noqa: ARG001
    """Check an endpoint from this machine. ``machine`` and ``patience`` are ignored.

    Raises:
        ValueError: The endpoint is malformed.
    """
    run_id = f"doctor-{secrets.token_hex(8)}"  # a run of its own disturbs no job
    # Check for the smallest job that needs the network, and host the store if no other process does.
    with open_run(endpoint, run_id, "c10d", nodes=2, hosts=True) as handler:
        return tuple(
            Finding(what=found.check, well=found.level == "ok", seen=found.text, advice=found.advice)
            for found in diagnose(handler, nodes=1)
            if found.level == "failure" or found.check in _ALWAYS_SHOWN
        )


def main(arguments: list[str] | None = None) -> int:
    """Print the findings. Return 0 if all is well, 1 if not, and 2 if the endpoint is malformed."""
    parser = argparse.ArgumentParser(prog="python -m rdzv_c10d.doctor", description="'rdzv doctor' checks more.")
    parser.add_argument("endpoint", help="HOST:PORT, or a list of them")
    parser.add_argument("--json", action="store_true", help="print JSON")
    given = parser.parse_args(arguments)

    try:
        findings = examine(given.endpoint)
    except ValueError as error:
        sys.stderr.write(f"{error}\n")
        return 2

    if given.json:
        report = json.dumps([asdict(finding) for finding in findings])
    else:
        report = "\n".join(_format_finding(finding) for finding in findings)
    sys.stdout.write(f"{report}\n")
    return 0 if all(finding.well for finding in findings) else 1


def _format_finding(finding: Finding) -> str:
    verdict = "ok  " if finding.well else "FAIL"
    return f"{verdict} {finding.what}: {finding.seen}\n     {finding.advice}".rstrip()


if __name__ == "__main__":
    sys.exit(main())
