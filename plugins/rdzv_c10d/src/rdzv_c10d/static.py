"""The static rendezvous: rank and number of nodes are given, so nothing is negotiated.

There is one round. Rank 0 hosts the store at the endpoint, and the workers use it too. No node can join later, and
nobody notices a lost node; use another backend if you need that.
"""

from __future__ import annotations

import os
from datetime import timedelta
from typing import Any

from rdzv_core.api import RendezvousHandler, RendezvousInfo, RendezvousParameters, RendezvousStoreInfo
from rdzv_core.endpoint import parse_endpoint
from rdzv_core.errors import RendezvousConnectionError, RendezvousTimeoutError
from rdzv_core.kit.limits import raise_file_limit
from rdzv_core.kit.tcp_store import keep_in_forks
from rdzv_core.options import read_options

from .options import STATIC_OPTIONS

_HIGHEST_PORT = 65535


class StaticTCPRendezvous(RendezvousHandler):
    """One node of a static rendezvous.

    Args:
        master_addr: The address of rank 0.
        master_port: The port of its store.
        rank: The rank of this node.
        world_size: The number of nodes.
        run_id: The run; every key begins with it.
        timeout: Seconds to wait for the other nodes.

    Raises:
        ValueError: The rank is not below ``world_size``, or the port is 0.
    """

    def __init__(
        self, master_addr: str, master_port: int, rank: int, world_size: int, run_id: str, timeout: float
    ) -> None:
        if not 0 <= rank < world_size:
            raise ValueError(f"Rank {rank} is out of range: {world_size} nodes have the ranks 0 to {world_size - 1}.")
        if not 0 < master_port <= _HIGHEST_PORT:
            raise ValueError(f"Port {master_port} is out of range: give a port from 1 to 65535 that all nodes know.")
        self.master_addr = master_addr
        self.master_port = master_port
        self.rank = rank
        self.world_size = world_size
        self.run_id = run_id
        self.timeout = timedelta(seconds=timeout)
        self._store: Any = None

    def get_backend(self) -> str:
        """``static``."""
        return "static"

    @property
    def use_agent_store(self) -> bool:
        """True: the workers use the store at the endpoint."""
        return True

    def next_rendezvous(self) -> RendezvousInfo:
        """Host or open the store, and wait for all nodes. Later calls return the same.

        Raises:
            RendezvousTimeoutError: Some nodes did not come in time.
            RendezvousConnectionError: The store cannot be hosted, or not be reached.
        """
        from torch.distributed import PrefixStore

        if self._store is None:
            self._store = self._open()

        bootstrap = RendezvousStoreInfo(self.master_addr, self.master_port)

        # A forked child would crash or hang in the destructor of a store that this process hosts. keep_in_forks()
        # prevents that. The PrefixStore needs it too, because it holds the TCPStore.
        tcp_store = keep_in_forks(self._store)
        store = keep_in_forks(PrefixStore(self.run_id, tcp_store))
        return RendezvousInfo(store, self.rank, self.world_size, bootstrap)

    def _open(self) -> Any:
        from torch.distributed import TCPStore

        raise_file_limit()  # the host needs an open file for each client
        is_host = self.rank == 0
        try:
            return TCPStore(
                self.master_addr,
                self.master_port,
                self.world_size,  # the host's constructor waits until so many nodes have connected
                is_host,
                self.timeout,
                multi_tenant=True,  # lets another TCPStore of this process share the server at this port
            )
        except (RuntimeError, ValueError) as error:
            raise self._explain_failure(error) from error

    def _explain_failure(self, error: Exception) -> Exception:
        """Return our error for torch's. Only its text tells a port that is taken from a timeout."""
        reason = str(error).partition("\n")[0]
        where = f"{self.master_addr}:{self.master_port}"
        seconds = self.timeout.total_seconds()
        about: dict[str, Any] = {"run_id": self.run_id, "backend": "static"}

        cannot_listen = "EADDRINUSE" in reason or "listen" in reason
        if self.rank == 0 and cannot_listen:
            return RendezvousConnectionError(
                f"Rank 0 cannot host the store at {where}: {reason}. If another program uses the port, choose another "
                "endpoint for all nodes.",
                permanent=True,
                **about,
            )
        if self.rank == 0:  # it has listened, and then waited in vain for the other nodes
            return RendezvousTimeoutError(
                f"Not all {self.world_size} nodes connected to rank 0 at {where} within {seconds:g} s: {reason}. Check "
                f"that every node has this endpoint, and its own rank from 0 to {self.world_size - 1}.",
                **about,
            )
        return RendezvousConnectionError(
            f"Rank {self.rank} could not connect to rank 0 at {where} within {seconds:g} s: {reason}. Check that the "
            "node of rank 0 runs, and that the endpoint is its address.",
            **about,
        )

    def is_closed(self) -> bool:
        """Always False."""
        return False

    def set_closed(self) -> None:
        """Do nothing."""

    def num_nodes_waiting(self) -> int:
        """Always 0."""
        return 0

    def get_run_id(self) -> str:
        """The run id."""
        return self.run_id

    def shutdown(self) -> bool:
        """Do nothing, since the workers still use the store. Returns True."""
        return True


def create_static_handler(params: RendezvousParameters) -> StaticTCPRendezvous:
    """Create a static handler from a launcher's parameters.

    It reads the options in ``rdzv_c10d.options.STATIC_OPTIONS``. :func:`rdzv_core.options.option_table` lists them
    with their defaults.

    Raises:
        ValueError: The endpoint, its port or the rank is missing, or an option is wrong.
    """
    options = read_options(STATIC_OPTIONS, config=params.config, environ=os.environ)
    if options["rank"] is None:
        raise ValueError("The static rendezvous needs the rank of this node: give --node-rank, or the option rank.")

    endpoint = parse_endpoint(params.endpoint, default_port=0)  # 0 stands for a missing port
    if endpoint.port == 0:
        raise ValueError(
            f"The endpoint '{endpoint}' of the static rendezvous has no port. Give --master-addr and --master-port, or "
            "--rdzv-endpoint=HOST:PORT."
        )
    return StaticTCPRendezvous(
        endpoint.host, endpoint.port, options["rank"], params.max_nodes, params.run_id, options["timeout"]
    )


create_rdzv_handler = create_static_handler  # its name in torch
