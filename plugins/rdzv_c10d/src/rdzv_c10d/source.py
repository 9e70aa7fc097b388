"""Where a backend gets its clients: clones of the user's store, or an endpoint (:mod:`.hosting`)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

from .client_socket import ClientSocket, create_with_socket, innermost_store


class Source(ABC):
    """Opens clients of one store. Called from several threads, once per client."""

    @property
    @abstractmethod
    def where(self) -> str:
        """The store and its host, for errors: ``the store at node0:29400``."""

    @property
    def hosts(self) -> bool:
        """Whether this process hosts the store."""
        return False

    @property
    def is_port_taken(self) -> bool:
        """Whether this process would host the store, if another one of this machine did not have the port."""
        return False

    @abstractmethod
    def open(self) -> tuple[Any, ClientSocket | None]:
        """Connect a new client; returns it, and its socket if that is known.

        Raises:
            RendezvousConnectionError: The store cannot be reached; says why and what to do.
            RuntimeError: The connection was lost at once.
        """

    def report_failure(self) -> None:  # noqa: B027 - optional
        """A client lost its connection, or hangs."""

    def keep_hosting(self, seconds: float) -> None:  # noqa: B027 - optional
        """The run has ended. A store that is hosted here stays up to ``seconds`` for the other nodes."""

    def close(self) -> None:  # noqa: B027 - optional
        """Stop hosting, as soon as the other nodes have left."""


class GivenStore(Source):
    """Clones of a store that the user made and keeps.

    Args:
        store: A TCPStore, or a PrefixStore of one.
    """

    def __init__(self, store: Any) -> None:
        self._store = store

    @property
    def where(self) -> str:
        """The store and its host."""
        tcp = innermost_store(self._store)
        return f"the TCPStore at {tcp.host}:{tcp.port}"

    def open(self) -> tuple[Any, ClientSocket | None]:
        """Clone the store, which opens a new connection to its host."""
        return create_with_socket(self._store.clone)


def is_cloneable(store: Any) -> bool:
    """Whether the store can open more clients, each with its own connection."""
    return hasattr(store, "clone") and type(innermost_store(store)).__name__ == "TCPStore"
