"""Tells apart jobs that have the same run id only because nobody gave them one (rule 20).

Each of their nodes has a tag, ``COMMAND/LAUNCH``. The first part is a checksum of its command. The second names the
nodes that were started together with it, and is empty if these are too few to be a job of their own.
"""

from __future__ import annotations

from collections.abc import Sequence

from rdzv_core.dynamic.machine.record import Record


def are_different(one: str, other: str) -> bool:
    """Whether two tags have neither command nor launch in common. A node without a tag fits any job."""
    pairs = zip(one.split("/"), other.split("/"), strict=False)
    return bool(one and other) and not any(ours and ours == theirs for ours, theirs in pairs)


def of_one_job(candidates: Sequence[Record]) -> list[Record]:
    """Return the candidates that may be in a round with the first.

    Nodes that need others to reach the minimum may have different commands: some jobs give each node its own arguments.
    """
    first = candidates[0].job if candidates else ""
    if not first:
        return list(candidates)
    return [r for r in candidates if not are_different(first, r.job) or (first.endswith("/") and r.job.endswith("/"))]
