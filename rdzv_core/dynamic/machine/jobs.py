"""Tells apart jobs that have the same run id (rules 10 and 20).

If nobody gave them one, each of their nodes has a tag, ``COMMAND/LAUNCH``. The first part is a checksum of its command.
The second names the nodes that were started together with it, and is empty if these are too few to be a job of their
own.
"""

from __future__ import annotations

from collections.abc import Sequence

from rdzv_core.dynamic.machine.record import Record
from rdzv_core.dynamic.machine.register import Register
from rdzv_core.dynamic.machine.rules import Rules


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


def is_in_use(register: Register, own: Rules, others: Sequence[Record]) -> bool:
    """Whether one of these live nodes may belong to the register's job, whose rules are not a node's ``own``.

    A record shows its ``--nnodes``, but not its keep-alive options.
    """
    has_same_size = (own.min_nodes, own.max_nodes) == (register.rules.min_nodes, register.rules.max_nodes)
    if has_same_size and register.lost == register.world:
        return False
    return any(record.plays_by(register.rules) for record in others)
