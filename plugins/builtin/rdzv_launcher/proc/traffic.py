"""Counts the bytes on the TCP connections of some processes. The kernel's counts of reads and writes leave most out.

The kernel lists all connections of the host through sock_diag, as for the command ``ss``. ``/proc`` names the
descriptor of a connection ``socket:[INODE]``, and so does this module.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from rdzv_launcher.proc import processes

# Linux's numbers and structures. See the manual pages sock_diag(7) and netlink(7).
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_REQUEST_DUMP = 0x301  # NLM_F_REQUEST | NLM_F_DUMP
_INET_DIAG_INFO = 2

_ESTABLISHED = 1 << 1
_FIN_WAIT1 = 1 << 4
_FIN_WAIT2 = 1 << 5
_CLOSE_WAIT = 1 << 8
_CONNECTED = _ESTABLISHED | _FIN_WAIT1 | _FIN_WAIT2 | _CLOSE_WAIT
"""The states in which a connection carries data."""

_REQUEST = struct.Struct("=IHHII BBBxI48x")
"""``nlmsghdr``, and then ``inet_diag_req_v2``."""
_HEADER = struct.Struct("=IH10x")
"""The size and the kind of a message, in ``nlmsghdr``."""
_ATTRIBUTE = struct.Struct("=HH")
"""The size and the kind of an attribute, in ``rtattr``."""
_INODE = struct.Struct("=68xI")
"""``inet_diag_msg``, which ends with the inode. The attributes follow it."""
_BYTES = struct.Struct("=120xQQ")
"""In ``tcp_info``: the bytes that the other end has acknowledged, and those that were received."""

_RECEIVED_COLUMN = 0
_SENT_COLUMN = 8
"""Where a row of ``/proc/net/dev`` has the bytes of its interface."""

_ANSWER_SECONDS = 1.0
"""Timeout for each answer of the kernel. The exact value is only a margin."""
_BUFFER_SIZE = 64 * 1024
"""Room for one datagram of that answer."""
_STATUS_SIZE = 4
"""The bytes of the status with which the last message of that answer begins."""

WORTH_A_SEARCH = 4 * 1024
"""Bytes that connections must have carried together before their owners are looked for."""


class Bytes(NamedTuple):
    """What a connection or a process has carried."""

    sent: int = 0
    received: int = 0

    def plus(self, other: Bytes) -> Bytes:
        """Return the sum in each direction."""
        return Bytes(self.sent + other.sent, self.received + other.received)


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
                    self._by_name.update(_list_connections(family))
        return self._by_name


class Traffic:
    """Follows the connections of one worker.

    Only the descriptors of a process show which connections it has, and reading them costs much. So this begins with
    the host's connections, and looks for the owners only of those that carry data.
    """

    def __init__(self) -> None:
        self._counted: dict[str, Bytes] | None = None
        """By connection: the bytes that :meth:`look` has dealt with, or that came before its first call."""
        self._owners: dict[str, int | None] = {}
        """By connection: a process of the worker that has it; None if none of them has it."""
        self._pids: set[int] = set()
        """The worker's processes at the last :meth:`look`."""
        self._sockets: dict[int, tuple[int | None, set[str]]] = {}
        """By process: its CPU time when its sockets were read, and those sockets. They stay valid until it runs."""

    def look(self, pids: Collection[int], connections: Connections) -> dict[int, Bytes]:
        """Return what each process has carried since the last look. A connection that several share counts once."""
        totals = connections.by_name()
        if self._counted is None:  # what was carried before the first look does not count
            self._counted = dict(totals)

        uncounted = _find_uncounted(totals, self._counted)
        self._forget_ended(totals, pids)

        # A search for owners costs much, and the few bytes of a heartbeat are not worth one. So search only when the
        # connections that were not searched for yet have carried enough bytes.
        unsearched = [name for name in uncounted if name not in self._owners]
        unsearched_bytes = sum(uncounted[name].sent + uncounted[name].received for name in unsearched)
        if unsearched_bytes >= WORTH_A_SEARCH:
            self._find_owners(unsearched, pids)

        # Count the connections whose owner was searched for. The bytes of the others stay uncounted for a later look.
        carried: dict[int, Bytes] = {}
        for name in uncounted.keys() & self._owners.keys():
            self._counted[name] = totals[name]
            owner = self._owners[name]
            if owner is not None:  # None marks a connection of some other program on this host
                carried[owner] = carried.get(owner, Bytes()).plus(uncounted[name])
        return carried

    def _forget_ended(self, connections: Collection[str], pids: Collection[int]) -> None:
        """Forget the connections and the processes that have ended, and the owners that may have changed."""
        assert self._counted is not None

        # Keep only the owners that still live. A connection may outlive its owner, because a fork has inherited it.
        # The next search then finds that fork.
        valid_owners: set[int | None] = set(pids)

        # The owner None says that no process of the worker has the connection. That stays true only while the worker
        # has the same processes or fewer: a process that was just found may have the connection.
        were_all_known = self._pids.issuperset(pids)
        if were_all_known:
            valid_owners.add(None)
        self._pids = set(pids)

        self._counted = {name: total for name, total in self._counted.items() if name in connections}
        self._owners = {
            name: owner for name, owner in self._owners.items() if name in connections and owner in valid_owners
        }
        self._sockets = {pid: found for pid, found in self._sockets.items() if pid in valid_owners}

    def _find_owners(self, names: Collection[str], pids: Collection[int]) -> None:
        """Note which process has each of these connections. Read no more processes than needed."""
        wanted = set(names)
        for pid in sorted(pids):  # a parent comes before its forks
            if not wanted:
                break
            owned = wanted & self._sockets_of(pid)
            self._owners |= dict.fromkeys(owned, pid)
            wanted -= owned
        self._owners |= dict.fromkeys(wanted, None)

    def _sockets_of(self, pid: int) -> set[str]:
        """A process that has not run since its descriptors were read still has the same ones."""
        clock = processes.read_cpu_clock(pid)
        clock_before, sockets = self._sockets.get(pid, (None, set()))
        may_have_run = clock is None or clock != clock_before
        if may_have_run:
            sockets = {name for name in processes.open_files(pid).values() if name.startswith("socket:")}
            self._sockets[pid] = clock, sockets
        return sockets


def _find_uncounted(totals: Mapping[str, Bytes], counted: Mapping[str, Bytes]) -> dict[str, Bytes]:
    """Return the connections that have carried more than is ``counted``, each with the difference."""
    uncounted = {}
    for name, total in totals.items():
        new = _subtract(total, counted.get(name))
        if new.sent or new.received:
            uncounted[name] = new
    return uncounted


def _subtract(total: Bytes, before: Bytes | None) -> Bytes:
    if before is None:
        return total  # a new connection counts from its start
    return Bytes(total.sent - before.sent, total.received - before.received)


def kernel_lists_connections() -> bool:
    """Return whether the kernel answers for sock_diag."""
    with suppress(OSError, AttributeError, struct.error):
        list(_list_connections(socket.AF_INET))
        return True
    return False


def carried_by_host() -> int:
    """Return the bytes that all network interfaces have carried; 0 if the system does not tell."""
    total = 0
    for row in processes.read("net/dev").splitlines()[2:]:  # after two lines of headings
        columns = row.rpartition(b":")[2].split()  # after the name of the interface
        if len(columns) > _SENT_COLUMN:
            total += int(columns[_RECEIVED_COLUMN]) + int(columns[_SENT_COLUMN])
    return total


def _list_connections(family: int) -> Iterator[tuple[str, Bytes]]:
    """Yield the name and the bytes of each TCP connection of this host in one address family."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.settimeout(_ANSWER_SECONDS)
        kernel.send(_pack_request(family))

        while True:  # a long list comes in several datagrams
            datagram = kernel.recv(_BUFFER_SIZE)
            for kind, message in _split(datagram, _HEADER):
                # A message that describes no connection ends the list.
                if kind != _SOCK_DIAG_BY_FAMILY:
                    is_error = any(message[:_STATUS_SIZE])  # the status is 0 for success
                    if is_error:
                        raise OSError("the kernel does not list its connections")
                    return

                attributes = dict(_split(message[_INODE.size :], _ATTRIBUTE))
                tcp_info = attributes.get(_INET_DIAG_INFO, b"")
                has_byte_counts = len(tcp_info) >= _BYTES.size
                (inode,) = _INODE.unpack_from(message)
                has_owner = inode != 0  # all connections share that number before accept() and after close()
                if has_byte_counts and has_owner:
                    yield f"socket:[{inode}]", Bytes(*_BYTES.unpack_from(tcp_info))


def _pack_request(family: int) -> bytes:
    """Ask for all connected TCP sockets, each with its ``tcp_info``."""
    sequence_number = port_id = 0
    header = _REQUEST.size, _SOCK_DIAG_BY_FAMILY, _REQUEST_DUMP, sequence_number, port_id
    wanted_attributes = 1 << (_INET_DIAG_INFO - 1)
    return _REQUEST.pack(*header, family, socket.IPPROTO_TCP, wanted_attributes, _CONNECTED)


def _split(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yield the kind and the content of netlink's messages or attributes. Each has its size and its kind first."""
    start = 0
    while start + header.size <= len(data):
        size, kind = header.unpack_from(data, start)
        yield kind, data[start + header.size : start + size]

        padded_size = (size + 3) // 4 * 4  # each part is padded to four bytes
        start += max(header.size, padded_size)  # so a size of 0 cannot keep the loop in place
