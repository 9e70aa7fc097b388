"""A proxy that delays the data between nodes and their store, and counts their serial round trips."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial


@dataclass(slots=True)
class Party:
    """A node, or the store."""

    chain: int = 0
    """The round trips in the longest chain that has reached it."""


class CountingProxy:
    """Delays the data between the nodes and a store. Each piece of data carries the length of its sender's chain."""

    def __init__(self, store_port: int, nodes: int, latency: float) -> None:
        self.nodes = [Party() for _ in range(nodes)]
        self._store = Party()
        self._store_port = store_port
        self._latency = latency

    def level_chains(self) -> int:
        """Give all parties the same chain, which no data under way exceeds. Return its length."""
        parties = [self._store, *self.nodes]
        length = 1 + max(party.chain for party in parties)
        for party in parties:
            party.chain = length
        return length

    @contextmanager
    def serving(self) -> Iterator[list[str]]:
        """Run the proxy in a thread, and yield an endpoint for each node."""
        with ExitStack() as stack:
            listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in self.nodes]
            stopped: Future[None] = Future()
            thread = threading.Thread(target=asyncio.run, args=(self._serve(listeners, stopped),))
            thread.start()
            try:
                yield [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
            finally:
                stopped.set_result(None)
                thread.join()

    async def _serve(self, listeners: list[socket.socket], stopped: Future[None]) -> None:
        servers = [
            await asyncio.start_server(partial(self._connect, node), sock=listener)
            for node, listener in zip(self.nodes, listeners, strict=True)
        ]
        await asyncio.wrap_future(stopped)
        for server in servers:
            server.close()

    async def _connect(self, node: Party, from_node: asyncio.StreamReader, to_node: asyncio.StreamWriter) -> None:
        # asyncio turns Nagle's algorithm off only for sockets that it has created itself.
        to_node.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        # When the proxy stops, asyncio cancels this task, and would log that as an error.
        with closing(to_node), suppress(OSError, asyncio.CancelledError):
            after_handshake = node.chain + 1
            await asyncio.sleep(self._latency)
            node.chain = max(node.chain, after_handshake)

            from_store, to_store = await asyncio.open_connection("127.0.0.1", self._store_port)
            with closing(to_store):
                await asyncio.gather(
                    self._forward(from_node, to_store, sender=node, receiver=self._store),
                    self._forward(from_store, to_node, sender=self._store, receiver=node),
                )

    async def _forward(
        self, source: asyncio.StreamReader, target: asyncio.StreamWriter, *, sender: Party, receiver: Party
    ) -> None:
        loop = asyncio.get_running_loop()

        def deliver(data: bytes, chain: int) -> None:
            receiver.chain = max(receiver.chain, chain)
            if not target.is_closing():
                target.write(data)

        # A request begins a round trip, and its answer belongs to the same one.
        new_round_trips = 1 if receiver is self._store else 0
        while data := await source.read(1 << 20):
            loop.call_later(self._latency / 2, deliver, data, sender.chain + new_round_trips)

        # The end of the connection must arrive behind the data. sleep(0) would overtake it.
        has_arrived = asyncio.Event()
        loop.call_later(self._latency / 2, has_arrived.set)
        await has_arrived.wait()
        target.close()
