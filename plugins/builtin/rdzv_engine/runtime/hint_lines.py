"""Carries hints from rank 0 to the members, over the connections between launchers. Only level 1 has hints."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable

_HINT = re.compile(rb"look (\w{1,64})\n")
"""As in ``look 5c1e09af``."""


class HintLines:
    """The connections whose two ends understand hints. Only the thread of the connections may change them.

    Args:
        on_hint: Gets each hint of rank 0.
    """

    def __init__(self, on_hint: Callable[[bytes], None]) -> None:
        self._on_hint = on_hint
        self.latest = b""
        """The hint to send. Any thread may set it."""
        self._members: set[asyncio.StreamWriter] = set()
        self._rank_0: tuple[str, asyncio.StreamWriter] | None = None

    def add_member(self, writer: asyncio.StreamWriter) -> None:
        """A member has connected to this node."""
        self._members.add(writer)
        self._send(writer)  # it may have missed the last change

    def add_rank_0(self, node_id: str, writer: asyncio.StreamWriter) -> None:
        """This node has connected to rank 0."""
        self._rank_0 = (node_id, writer)

    def remove(self, writer: asyncio.StreamWriter) -> None:
        """The connection has ended."""
        self._members.discard(writer)
        if self._rank_0 is not None and self._rank_0[1] is writer:
            self._rank_0 = None

    def hinting_node(self) -> str:
        """Return the id of rank 0 if this node may rely on its hints. Any thread may call it."""
        rank_0 = self._rank_0

        # A former rank 0 polls until its members have moved on. Otherwise two nodes could rely on each other.
        if rank_0 is None or self._members:
            return ""
        return rank_0[0]

    def send_to_all(self) -> None:
        """Send the latest hint to each member."""
        for writer in self._members:
            self._send(writer)

    def take(self, line: bytes) -> bool:
        """Act on the line if it is a hint. Return whether it is one."""
        hint = _HINT.fullmatch(line)
        if hint is not None:
            self._on_hint(hint[1])
        return hint is not None

    def _send(self, writer: asyncio.StreamWriter) -> None:
        has_unsent_hint = writer.transport.get_write_buffer_size() > 0  # that one will make the member read
        if self.latest and not writer.is_closing() and not has_unsent_hint:
            writer.write(b"look %b\n" % self.latest)
