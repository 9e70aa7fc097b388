"""Counts the bytes on the TCP connections of some processes. The kernel's counts of reads and writes leave most out."""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection, Iterator, Mapping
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

WORTH_A_SEARCH = 4 * 1024
"""Bytes that connections must have carried together before their owners are looked for."""


class Bytes(NamedTuple):
    """What a connection or a process has carried."""

    sent: int = 0
    received: int = 0


class Connections:
    """The TCP connections of this host at one moment. They are read when the first is asked for."""

    def __init__(self) -> None:
        self._by_name: dict[str, Bytes] | None = None

    def by_name(self) -> Mapping[str, Bytes]:
        """Return the bytes of each connection, by what ``/proc`` shows for its descriptor."""
        if self._by_name is None:
            self._by_name = {}
            for family in (socket.AF_INET, socket.AF_INET6):
                with suppress(OSError, AttributeError, struct.error):  # a sandbox may not tell
                    self._by_name.update(_dump(family))
        return self._by_name


class Traffic:
    """Follows the connections of one worker.

    Only the descriptors of a process show which connections it has, and reading them costs much. So this begins with
    the host's connections, and looks for the owners only of those that carry data.
    """

    def __init__(self) -> None:
        self._counted: dict[str, Bytes] | None = None
        """By connection: its bytes at the first look, or when they were last added to its owner's."""
        self._owners: dict[str, int | None] = {}
        """By connection: a process of the worker that has it; None if it belongs to a stranger."""
        self._pids: set[int] = set()
        """Those of the last look."""
        self._sockets: dict[int, tuple[int | None, set[str]]] = {}
        """By process: its CPU clock when its descriptors were read, and the sockets among them."""

    def look(self, pids: Collection[int], connections: Connections) -> dict[int, Bytes]:
        """Return what each process has carried since the last look. A connection that several share counts once."""
        now = connections.by_name()
        if self._counted is None:
            self._counted = dict(now)

        news = {name: _subtract(total, self._counted.get(name)) for name, total in now.items()}
        news = {name: new for name, new in news.items() if any(new)}
        self._forget_ended(now, pids)
        unknown = [name for name in news if name not in self._owners]
        if sum(sum(news[name]) for name in unknown) >= WORTH_A_SEARCH:
            self._find_owners(unknown, pids)

        # The bytes of a connection whose owner is unknown stay uncounted, and add up.
        carried: dict[int, Bytes] = {}
        for name in news.keys() & self._owners.keys():
            self._counted[name] = now[name]
            if (owner := self._owners[name]) is not None:
                total, new = carried.get(owner, Bytes()), news[name]
                carried[owner] = Bytes(total.sent + new.sent, total.received + new.received)
        return carried

    def _forget_ended(self, connections: Collection[str], pids: Collection[int]) -> None:
        assert self._counted is not None
        possible_owners: set[int | None] = {*pids}  # a connection may outlive its owner: a fork has inherited it
        if self._pids.issuperset(pids):  # else a stranger's connection may be that of a process that was just found
            possible_owners.add(None)
        self._pids = {*pids}

        self._counted = {name: total for name, total in self._counted.items() if name in connections}
        self._owners = {
            name: owner for name, owner in self._owners.items() if name in connections and owner in possible_owners
        }
        self._sockets = {pid: found for pid, found in self._sockets.items() if pid in possible_owners}

    def _find_owners(self, names: Collection[str], pids: Collection[int]) -> None:
        wanted = set(names)
        for pid in sorted(pids):  # a parent comes before its forks
            if not wanted:
                break
            own = wanted & self._sockets_of(pid)
            self._owners |= dict.fromkeys(own, pid)
            wanted -= own
        self._owners |= dict.fromkeys(wanted)

    def _sockets_of(self, pid: int) -> set[str]:
        """A process that has not run since its descriptors were read still has the same ones."""
        clock = processes.read_cpu_clock(pid)
        clock_before, sockets = self._sockets.get(pid, (None, set()))
        if clock is None or clock != clock_before:
            sockets = {name for name in processes.open_files(pid).values() if name.startswith("socket:")}
            self._sockets[pid] = clock, sockets
        return sockets


def _subtract(total: Bytes, before: Bytes | None) -> Bytes:
    return total if before is None else Bytes(total.sent - before.sent, total.received - before.received)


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
