"""Counts the bytes on the TCP connections of some processes. The kernel's counts of reads and writes leave most out."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from rdzv_launcher.proc import processes

_SOCK_DIAG, _BY_FAMILY, _DUMP, _INFO = 4, 20, 0x301, 2
_CONNECTED = 1 << 1 | 1 << 4 | 1 << 5 | 1 << 8
"""Linux's numbers: for the netlink protocol, and for the states in which a connection carries data."""

_REQUEST = struct.Struct("=IHHII BBBxI48x")
_HEADER, _ATTRIBUTE = struct.Struct("=IH10x"), struct.Struct("=HH")
_INODE = struct.Struct("=68xI")
_BYTES = struct.Struct("=120xQQ")
"""In ``tcp_info``: those that the other end has acknowledged, and those that were received."""


class Bytes(NamedTuple):
    """What a connection or a process has carried."""

    sent: int = 0
    received: int = 0


class Connections:
    """The TCP connections of this host at one moment. They are read when the first is asked for."""

    def __init__(self) -> None:
        self._by_name: dict[str, Bytes] | None = None

    def find(self, name: str) -> Bytes | None:
        """Return the bytes of the connection that a descriptor stands for; None for any other file."""
        if not name.startswith("socket:"):
            return None
        if self._by_name is None:
            self._by_name = {}
            for family in (socket.AF_INET, socket.AF_INET6):
                with suppress(OSError, AttributeError, struct.error):  # a sandbox may not tell
                    self._by_name.update(_dump(family))
        return self._by_name.get(name)


class Traffic:
    """Follows the connections of one worker."""

    def __init__(self) -> None:
        self._before: Mapping[str, Bytes] | None = None

    def look(self, pids: Iterable[int], connections: Connections) -> dict[int, Bytes]:
        """Return what each process has carried since the last look. A connection that several share counts once."""
        owners = {name: pid for pid in sorted(pids, reverse=True) for name in processes.open_files(pid).values()}
        now = {name: found for name in owners if (found := connections.find(name))}
        before, self._before = now if self._before is None else self._before, now
        carried: dict[int, Bytes] = {}
        for name, new in now.items():
            old, total = before.get(name, Bytes()), carried.get(owners[name], Bytes())
            carried[owners[name]] = Bytes(
                total.sent + new.sent - old.sent, total.received + new.received - old.received
            )
        return carried


def kernel_lists_connections() -> bool:
    """Return whether the kernel answers for sock_diag."""
    with suppress(OSError, AttributeError, struct.error):
        list(_dump(socket.AF_INET))
        return True
    return False


def carried_by_host() -> int:
    """Return the bytes that all network interfaces have carried; 0 if the system does not tell."""
    rows = (line.rpartition(b":")[2].split() for line in processes.read("net/dev").splitlines()[2:])
    return sum(int(row[0]) + int(row[8]) for row in rows if len(row) > 8)


def _dump(family: int) -> Iterator[tuple[str, Bytes]]:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _SOCK_DIAG) as kernel:
        kernel.settimeout(1.0)
        wanted = family, socket.IPPROTO_TCP, 1 << (_INFO - 1), _CONNECTED
        kernel.send(_REQUEST.pack(_REQUEST.size, _BY_FAMILY, _DUMP, 0, 0, *wanted))
        while True:
            for kind, message in _parts(kernel.recv(1 << 16), _HEADER):
                if kind != _BY_FAMILY:  # the end, or an error. Both begin with a status
                    if any(message[:4]):
                        raise OSError("the kernel does not list its connections")
                    return
                info = dict(_parts(message[_INODE.size :], _ATTRIBUTE)).get(_INFO, b"")
                if len(info) >= _BYTES.size:
                    yield f"socket:[{_INODE.unpack_from(message)[0]}]", Bytes(*_BYTES.unpack_from(info))


def _parts(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Split netlink's messages or attributes. Each has its size and its kind first, and is padded to four bytes."""
    start = 0
    while start + header.size <= len(data):
        size, kind = header.unpack_from(data, start)
        yield kind, data[start + header.size : start + size]
        start += max(header.size, size + 3 & ~3)
