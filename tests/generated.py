"""``make accept`` runs each test file that calls :func:`is_accepting`."""

from __future__ import annotations

import os


def is_accepting() -> bool:
    """Whether a test should write its generated file anew before it compares it."""
    return os.environ.get("RDZV_ACCEPT") == "1"
