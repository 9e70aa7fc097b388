"""Lets one node poll for the others.

A *hint* tells a node that the register may have changed. The node then reads the store, so a wrong hint costs one read.
A lost hint costs at most one keep-alive interval, because each keep-alive reads too.
"""

from __future__ import annotations

import threading
import zlib
from typing import Protocol

from rdzv_core.kit.register_coordination.value import Value


class HintCarrier(Protocol):
    """Carries hints between the nodes of a run."""

    def send_hint(self, hint: bytes) -> None:
        """Pass the hint to the nodes for which this node polls. It must not block."""

    def hinting_node(self) -> str:
        """Return the id of the node that polls for this node; nothing if there is none."""


def hint_of(value: Value) -> bytes:
    """Return a short word that changes when a wait for the register must end."""
    token = None if value.register is None else value.register.token
    return b"%08x" % zlib.crc32(f"{token} {value.leases_given_up}".encode())


class Hints:
    """The hints that one client sends and takes. Thread-safe.

    Attributes:
        carrier: None if this node has no connections to the others.
    """

    def __init__(self) -> None:
        self.carrier: HintCarrier | None = None
        self._lock = threading.Lock()
        self._latest = b""  # the hint of the last value that this client has seen
        self._is_read_due = threading.Event()

    def note_value(self, value: Value, *, is_for_wait: bool) -> None:
        """If a value that a call has seen shows a change, send a hint to the nodes for which this one polls.

        A change also wakes this client's own wait for the register, unless that wait has made the read
        (``is_for_wait``).
        """
        hint = hint_of(value)
        with self._lock:  # so that the last hint that is sent is the last one that is noted
            if hint == self._latest:
                return
            self._latest = hint
            if self.carrier is not None:
                self.carrier.send_hint(hint)

        if not is_for_wait:
            self.wake()

    def take(self, hint: bytes) -> None:
        """Another node has sent this hint."""
        if hint != self._latest:
            self.wake()

    def wake(self) -> None:
        """End :meth:`sleep`, and let the wait read."""
        self._is_read_due.set()

    def sleep(self, seconds: float) -> None:
        """Sleep for so long, or until a read is due."""
        self._is_read_due.wait(seconds)

    def claim_read(self) -> bool:
        """Return whether a read is due. Call it before each read, so that a hint during the read is not lost."""
        is_due = self._is_read_due.is_set()
        if is_due:
            self._is_read_due.clear()
        return is_due

    def hinting_node(self) -> str:
        """Return the id of the node that polls for this node; nothing if there is none."""
        return "" if self.carrier is None else self.carrier.hinting_node()
