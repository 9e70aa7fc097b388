"""The size of a run in a list, and its place there. All lists of runs ask here, so that they agree."""

from __future__ import annotations

from typing import NamedTuple

from rdzv_engine.machine.overview import Overview
from rdzv_engine.runs.account import Account
from rdzv_engine.runs.attention import needs_attention


class ListedRun(NamedTuple):
    """One run in a list of runs."""

    overview: Overview
    """What it is doing, or how it has ended."""
    account: Account | None
    """Its summary; None without a history."""

    @property
    def size(self) -> int | None:
        """How many live nodes it has, or had before it ended. None for an unreadable run, which may have nodes."""
        if self.overview.state == "unreadable":
            return None
        if self.overview.alive:
            return self.overview.alive
        if self.account and self.account.nodes:
            return self.account.nodes
        return 0

    def show_size(self) -> str:
        """The size for people. A round that runs with one member, and has room for three, gives ``1/3``."""
        overview = self.overview
        members = len([node for node in overview.nodes if node.rank is not None])  # 0 if the ranks cannot be read
        if overview.state == "running" and 0 < members < overview.max_nodes:
            return f"{members}/{overview.max_nodes}"
        return "" if self.size is None else str(self.size)

    @property
    def recency(self) -> tuple[bool, str]:
        """A sort key that is greatest for runs with live nodes, and then for the latest end or beginning."""
        began = self.account.began if self.account else ""
        return self.overview.alive > 0, self.overview.since or began or ""

    def urgency(self, now: float) -> tuple[bool, bool, str]:
        """The same, but greatest for runs that need attention at ``now``."""
        is_troubled = needs_attention(self.overview, now) is not None
        return is_troubled, *self.recency
