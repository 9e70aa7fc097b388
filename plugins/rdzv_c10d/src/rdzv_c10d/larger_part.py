"""The rule by which only one part of a job goes on when the network splits a list of hosts.

Each part may have a store of its own then, and cannot tell the other part from dead nodes. So both parts count: the
larger part of the last round goes on. Of two equal parts, the one with that round's store goes on.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    """The nodes at one store, compared with the last round."""

    round_size: int
    """The number of members of the last round."""
    here_count: int
    """The live nodes at this store. Spares and new nodes count, so that a job can replace its dead members."""
    left_count: int
    """The members that are known to have left. They train nowhere."""
    has_store: bool
    """Whether these nodes use the last round's store, or have seen it end."""

    @property
    def missing_count(self) -> int:
        """How many members may be at another store."""
        return max(0, self.round_size - self.here_count - self.left_count)


def may_go_on(part: Part, min_nodes: int) -> bool:
    """Whether this part may form a round even if all missing members have met at another store."""
    if part.missing_count < min_nodes:
        return True  # they are too few for a round
    if part.here_count == part.missing_count:
        return part.has_store
    return part.here_count > part.missing_count
