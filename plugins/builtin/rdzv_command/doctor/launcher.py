"""Checks what a launcher assumes about the installed torch, and about the system.

If a private part of torch that the launcher uses has changed, some options cannot work.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Any

from rdzv_core.backend import Finding
from rdzv_launcher.for_command import assumptions


def check_torch(options: Mapping[str, Any]) -> Iterator[Finding]:
    """Check that the installed torch meets each assumption that the job relies on.

    A broken assumption is a failure if one of the job's ``options`` depends on it, and otherwise a warning.
    """
    try:
        version = import_module("torch").__version__
    except (ImportError, OSError) as error:
        advice = "Run this command on a node, in the environment of the job."
        yield Finding(level="warning", check="torch", text=f"torch was not checked: {error}.", advice=advice)
        return

    needed = [assumption for assumption in assumptions.ALL if assumption.is_needed(options)]
    broken = [assumption for assumption in needed if not assumption.holds]
    for assumption in broken:
        # The errors with which a launcher would refuse to start: one for each option that needs this assumption.
        refusals = assumption.refusals(options)
        for refusal in refusals:
            yield Finding(level="failure", check="torch", text=refusal, advice=assumptions.ADVICE)
        if not refusals:
            yield Finding(level="warning", check="torch", text=assumption.complaint, advice=assumptions.ADVICE)

    if not broken:
        yield Finding(level="ok", check="torch", text=f"torch {version} works as rdzv-core assumes.")


def check_system() -> Iterator[Finding]:
    """Warn of each source of facts about workers that is missing."""
    for text in assumptions.describe_missing_sources():
        yield Finding(level="warning", check="system", text=text, advice="See docs/hangs.md.")
