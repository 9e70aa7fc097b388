"""The outer limit on drains for failures (rule 18).

A scheduler may replace each drained host, so a bug that looks like a bad host could cost one host after another.
"""

from __future__ import annotations

from rdzv_engine.machine.faults.causes import Cause
from rdzv_engine.machine.state.register import Ledger
from rdzv_engine.machine.state.rules import Rules

DRAINS_OF_SMALL_JOB = 10
DRAINS_OF_LARGER_JOB = 20
"""A larger job may lose ten hosts at once. Some replacements return to the broken machines, and need a drain too."""

LARGER_JOB = 20
"""A job counts as larger from this maximum size on."""


def most_drains(rules: Rules) -> int:
    """Return how many hosts a job may drain without a sign that the drains help."""
    if rules.max_nodes < LARGER_JOB:
        return DRAINS_OF_SMALL_JOB
    return max(DRAINS_OF_LARGER_JOB, rules.max_nodes // 10)


def counts_towards_limit(cause: Cause) -> bool:
    """Whether a drain for this cause counts. No program can cause a GPU fault."""
    return cause.suspect is not None and not cause.is_gpu_fault


def is_over_drain_limit(cause: Cause, ledger: Ledger, rules: Rules) -> bool:
    """Whether the limit forbids a drain for this cause."""
    return counts_towards_limit(cause) and ledger.unproven_drain_count >= most_drains(rules)


def explain_drain_limit(reason: str, ledger: Ledger) -> str:
    """Return the reason of a failure. If the ledger shows that the drains were in vain, say that first."""
    if not ledger.has_hit_drain_limit:
        return reason
    limit = f"the limit of {ledger.unproven_drain_count} drains without progress is reached"
    return f"{limit}, so the program is the likely cause: {reason}"
