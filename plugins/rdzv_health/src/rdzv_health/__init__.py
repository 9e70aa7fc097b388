"""Keeps unhealthy nodes out of a run.

- ``hooks`` is what the launcher calls, and ``options`` says what to check. This module has the command ``rdzv health``.
- ``checks`` runs the checks of one node, each as a process. ``host`` and ``gpus`` are the programs that it starts.
- ``pairs`` measures the network between the members of a round. ``ring`` chooses the pairs, and finds the bad members.

``rdzv --help`` imports this module, so it imports little.

The shared words are in ``docs/internals/glossary.md``.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Callable


def command(parser: argparse.ArgumentParser) -> Callable[[argparse.Namespace], int]:
    """Run the health checks of this node."""
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.epilog = "The variables RDZV_HEALTH_* say what to check. Exit status: 0 if this node is healthy, else 1."
    return _run


def _run(given: argparse.Namespace) -> int:
    """Run the checks once, print what each has found, and return the exit status."""
    from dataclasses import asdict

    from rdzv_health.checks import check_node
    from rdzv_health.options import read_health_options

    values = read_health_options()
    sys.stderr.writelines(f"rdzv: {warning}\n" for warning in values.warnings)

    findings = check_node(values)
    if not findings:  # each check gives a finding, even if it passes
        raise ValueError(
            "No check of this node is turned on. Set RDZV_HEALTH_GPUS, RDZV_HEALTH_MEMORY, RDZV_HEALTH_SHM, "
            "RDZV_HEALTH_DISK, RDZV_HEALTH_FOLDERS or RDZV_HEALTH_COMMAND."
        )

    if given.json:
        sys.stdout.write(json.dumps([asdict(finding) for finding in findings], indent=2) + "\n")
    else:
        sys.stdout.writelines(f"{finding.level:<8} {finding.check}: {finding.text}\n" for finding in findings)

    has_failed = any(finding.level == "failure" for finding in findings)
    return 1 if has_failed else 0
