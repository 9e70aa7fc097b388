"""``make accept`` runs each test file that calls :func:`is_accepting`."""

from __future__ import annotations

import os

VARIABLES = ("RDZV_ACCEPT", "RDZV_ACCEPT_TABLES", "RDZV_ACCEPT_SURFACE", "RDZV_REWRITE_TABLES")


def is_accepting() -> bool:
    """Whether a test should write its generated file anew before it compares it."""
    return any(os.environ.get(name) == "1" for name in VARIABLES)
