"""Counts the bytes on the TCP connections of this process. The kernel's counts of reads and writes leave them out."""

from __future__ import annotations

import ctypes
import os
import socket
import struct
from contextlib import suppress

_BYTES = struct.Struct("=120xQQ")
"""In Linux's ``tcp_info``: those that the other end has acknowledged, and those that were received."""


class Traffic:
    """Adds up the bytes. It uses file descriptors, because a socket object could close the program's connection."""

    def __init__(self) -> None:
        self._getsockopt = ctypes.PyDLL(None).getsockopt
        self._before: dict[int, int] | None = None
        self._total = 0

    def total(self) -> int:
        """Return the bytes since the first call."""
        now = {}
        with suppress(OSError):
            now = {number: self._bytes(number) for number in map(int, os.listdir("/proc/self/fd"))}
        earlier, self._before = now if self._before is None else self._before, now
        for number, count in now.items():
            before = earlier.get(number, 0)
            self._total += count - before if count >= before else count  # else it is another connection
        return self._total

    def _bytes(self, number: int) -> int:
        info, size = ctypes.create_string_buffer(_BYTES.size), ctypes.c_uint(_BYTES.size)
        self._getsockopt(number, socket.IPPROTO_TCP, socket.TCP_INFO, info, ctypes.byref(size))
        return sum(_BYTES.unpack(info.raw))  # zeros for any other file
