"""Makes one store of two. A list of addresses can lead to two, after an outage or when a host that hung goes on.

A host looks at the other addresses now and then. If another store has more nodes of the run, the host stops its own
store, and its nodes find the other one. This is no consensus: if both hosts give way, the next node in the list hosts a
new store.

A store is *fixed* if its host never gives way: ``rdzv serve``, or a node of another run. A fixed store wins against a
store that is not fixed. Each of its nodes looks at the other addresses itself, since it may have to move to a second
fixed store.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent import futures
from dataclasses import dataclass
from functools import partial
from typing import Any

from rdzv_core.endpoint import Address
from rdzv_core.errors import RendezvousError

from .client_socket import ClientSocket, create_with_socket
from .client_thread import ClientThread
from .commands import peek
from .connection import DISCONNECT_TIMEOUT
from .keys import RunKeys
from .probe import probe_store
from .reader import MembershipReader

CENSUS_TIMEOUT = 8.0
"""Seconds to connect to a store and read its nodes. Slow reverse DNS takes five."""

_UNREADABLE = (RendezvousError, RuntimeError, ValueError, futures.TimeoutError)
"""What a census raises if the store cannot be read."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Census:
    """The nodes of a run in one store."""

    place: int
    """The index of the store's address in the list."""
    host: bytes | None
    """A random word of a host that gives way; None if the store is fixed."""
    seqs: Mapping[str, int]
    """For each live node, its ``seq``: a number that grows whenever the node announces itself to a store."""

    def beats(self, other: Census) -> bool:
        """Whether the nodes of the other store must move to this one."""
        if not self.has_other_nodes_than(other):  # nobody is here whom the other nodes could join
            return False
        return self._strength(self._count_own(other)) > other._strength(other._count_own(self))

    def has_other_nodes_than(self, other: Census) -> bool:
        """Whether this is a second store, with nodes of its own."""
        if self.host and self.host == other.host:  # one store may have two addresses
            return False
        return self._count_own(other) > 0

    def _strength(self, own_nodes: int) -> tuple[bool, int, int]:
        """A fixed store wins, then the one with more nodes, and then the earlier address."""
        is_fixed = not self.host
        return is_fixed, own_nodes, -self.place

    def _count_own(self, other: Census) -> int:
        """Count the nodes that belong to this store and not to the other one.

        A node that has moved is live in both stores for a TTL. It belongs to the store that has its higher ``seq``.
        """
        return len([node_id for node_id, seq in self.seqs.items() if seq > other.seqs.get(node_id, -1)])


class OtherStores:
    """Compares the stores at the addresses of a list.

    Args:
        addresses: The list.
        keys: The keys of the run.
        connect: Opens a client at a host and port.
    """

    def __init__(self, addresses: Sequence[Address], keys: RunKeys, connect: Callable[[str, int], Any]) -> None:
        self._addresses = addresses
        self._keys = keys
        self._connect = connect

    def wins(self, other_store: Address, own: Address) -> bool:
        """Whether there is a store at ``other_store`` that beats the one at ``own``. False if either cannot be read."""
        if other_store == own:
            return False
        if probe_store(other_store) is not None:  # it returns an error, so no store answers there
            return False

        try:
            theirs = self._take_census(other_store)
            if not theirs.seqs:  # a store without live nodes cannot win, so the store at ``own`` need not be read
                return False
            ours = self._take_census(own)
            return theirs.beats(ours)
        except _UNREADABLE:
            return False

    def may_have_other_nodes(self, other_store: Address, own: Address) -> bool:
        """Whether nodes of the run may use a store at ``other_store``, instead of the one at ``own``.

        Silence proves nothing. Only a refused connection does, or the list of a store's nodes.
        """
        error = probe_store(other_store)
        if error is not None:
            return not isinstance(error, ConnectionRefusedError)

        try:
            return self._take_census(other_store).has_other_nodes_than(self._take_census(own))
        except _UNREADABLE:
            return True

    def _take_census(self, address: Address) -> Census:
        """Read what is needed to compare the store at ``address`` with another one.

        That is its live nodes, its place in the list, and whether its host would stop it in favour of another store.
        """

        def read(client: Any) -> Census:
            reader = MembershipReader(self._keys)
            reader.read(client)
            seqs = {node_id: node.seq for node_id, node in reader.membership.live.items()}
            place = self._addresses.index(address)
            host_word = peek(client, self._keys.host)  # None if the key is missing, as in a fixed store
            return Census(place=place, host=host_word, seqs=seqs)

        def open_client() -> tuple[Any, ClientSocket | None]:
            """Connect a torch client, and find the socket that torch has opened for it."""
            return create_with_socket(partial(self._connect, address.host, address.port))

        # If the store hangs, a torch call never returns. So a thread opens the client, and runs read() with it.
        thread = ClientThread(open_client)
        try:
            return thread.submit(read).result(CENSUS_TIMEOUT)
        finally:
            thread.stop()
            thread.disconnect()  # shuts down the client's socket, which makes a blocked torch call fail
            thread.join(DISCONNECT_TIMEOUT)
