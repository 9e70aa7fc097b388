"""What the nodes of each release can do. Nodes of two releases meet in one run while it is upgraded.

Each node says which minor version of the stored format it knows. ``docs/internals/wire.md`` lists what each one adds.
"""

from __future__ import annotations

from enum import IntEnum

MINOR = 15
"""The minor version that this code knows."""


class Ability(IntEnum):
    """Something that older nodes cannot do. Its value is the first minor version that can."""

    ACCEPTS_NEW_FIELDS = 1
    """It reads a register with fields such as ``notice``, ``ledger`` or ``probed_ids``. Older nodes refuse it."""
    REPORTS_EVIDENCE = 3
    """It says how strongly a failure points to its own host. Older nodes describe the failure only in words."""
    REPORTS_ERROR_KIND = 4
    """It also says the kind of the error, such as a GPU fault or a lack of memory."""
    REPORTS_SLOW_KEEP_ALIVES = 6
    WAITS_OUT_BACKOFF = 6
    """It adds the backoff between two rounds to its join timeout."""
    REPLACES_ABANDONED_JOB = 7
    """It begins a new job when its leader closes a run without members. Older nodes take that end for their own."""
    KNOWS_STOPPING = 10
    """As the leader, it counts a member as lost once that ``is_stopping_to_leave``. Older ones await its withdrawal."""
    KEEPS_SWAPS = 12
    """It keeps the ledger's ``swaps`` and ``failed_rounds`` when it writes the register. Older nodes drop them."""
