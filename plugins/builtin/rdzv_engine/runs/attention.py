"""Whether a run needs a person, why, and what to do. All views of a run ask here, so that they agree."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from rdzv_core.text import read_time
from rdzv_engine.machine.overview import GAVE_UP, Overview

RECENT = 24 * 3600.0
"""Seconds for which a bad end needs attention. A week of old failures would hide the jobs that run."""

_ADVICE = {
    "crash loop": "Fix the error, or end the job with `rdzv close`. If it is always the same host, use `rdzv drain`.",
    "delayed": "A long save or evaluation looks the same. If the job hangs, use `rdzv restart`.",
    "waiting": "Start the missing nodes, or read their logs. The job gives up after its join_timeout.",
    "slow": "Check that host, or take it out with `rdzv drain`.",
    "failed": "Fix the cause, and start the job again. `rdzv history` has the earlier failures.",
    GAVE_UP: "Find out why nodes were missing, and start the job again.",
    "lost": "Ask the scheduler why the launchers have ended, and start the job again.",
    "unfit": "Repair the hosts that have failed their health checks.",
    "unreadable": "The job itself may be healthy. Check the run key and the endpoint.",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Attention:
    """Why somebody should look at a run."""

    KINDS: ClassVar[tuple[str, ...]] = tuple(_ADVICE)
    """All kinds."""

    kind: str
    """``crash loop``, ``delayed``, ``waiting``, ``slow``, ``failed``, ``gave up``, ``lost``, ``unfit`` or
    ``unreadable``."""
    reason: str
    """What is wrong, for people."""
    advice: str
    """What they can do."""


def needs_attention(overview: Overview, now: float) -> Attention | None:
    """Say why a run needs attention; None if it needs none. ``now`` is in seconds since 1970."""
    kind = _find_kind(overview, now)
    if not kind:
        return None
    return Attention(kind=kind, reason=overview.remark or overview.sentence, advice=_ADVICE[kind])


def _find_kind(overview: Overview, now: float) -> str:
    """Return why a run needs a person, as one of ``Attention.KINDS``; empty if it needs none.

    The age of the last step is no evidence: one step may take hours.
    """
    if overview.missing_nodes:
        return "waiting"
    if overview.crashes:
        return "crash loop"
    if overview.delayed_seconds:
        return "delayed"
    if overview.state == "running" and any(node.trouble == "slow" for node in overview.nodes):
        return "slow"

    if overview.was_preempted:  # each scancel and each time limit ends so, and would hide the real failures
        return ""
    is_bad_end = overview.label in ("failed", GAVE_UP, "lost", "unfit", "unreadable")
    ended_at = read_time(overview.since)
    is_old = ended_at is not None and now - ended_at > RECENT
    return overview.label if is_bad_end and not is_old else ""
