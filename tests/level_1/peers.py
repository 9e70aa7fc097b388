"""Stands in for the sockets of a node: rank 0's TCPStore, and the connections between launchers.

A line takes no time. ``tests/engine/runtime`` tests the real connections.
"""

from __future__ import annotations

import itertools
import threading
import time
from typing import ClassVar

from rdzv_engine.machine.state.register import Bootstrap
from rdzv_engine.runtime.peers import LAST_REPORTING_RANK, LONE_RECONNECT_SECONDS
from tests.level_1 import fake_time


class NoStores:
    def __init__(self, **_) -> None:
        pass

    def host(self, *_):
        return Bootstrap(addr="127.0.0.1", port=1)

    def connect(self, *_):
        return None

    def address_for_workers(self, *_):
        return Bootstrap(addr="127.0.0.1", port=2)

    def close(self) -> None:
        pass


class ModelPeers:
    """Has the methods of ``Peers``."""

    _ports = itertools.count(1000)
    _by_port: ClassVar[dict[int, ModelPeers]] = {}

    def __init__(self, node_id: str, _ports: range | None) -> None:
        self._node_id = node_id
        self._port = next(self._ports)
        self._rank = 0
        self._rank_0: ModelPeers | None = None
        self._members: list[ModelPeers] = []
        self._hint = b""
        self._is_closed = False
        fake_time.current_process().peers = self

    def report_to(self, died, silent, heard, cut_off) -> None:
        self._on_died = died
        self._on_heartbeat = cut_off

    def share_news(self, own_news, on_news) -> None:
        self._own_news = own_news
        self._on_news = on_news

    def share_hints(self, on_hint) -> None:
        self._on_hint = on_hint

    def send_heartbeats_with(self, own_heartbeat, pause: float) -> None:
        def send() -> None:
            while not self._is_closed:
                time.sleep(pause)
                if heartbeat := own_heartbeat():
                    self._send_heartbeat(heartbeat)

        threading.Thread(target=send).start()

    def _send_heartbeat(self, heartbeat) -> None:
        for other in filter(None, [self._rank_0, *self._members]):
            if news := other._own_news():
                self._on_news(news)
            if other._rank <= LAST_REPORTING_RANK:
                other._on_heartbeat(self._node_id, heartbeat)

    def send_hint(self, hint: bytes) -> None:
        self._hint = hint
        for member in self._members:
            member._on_hint(hint)

    def hinting_node(self) -> str:
        return "" if self._rank_0 is None or self._members else self._rank_0._node_id

    def listen(self, *_) -> int:
        self._by_port[self._port] = self
        return self._port

    def connect(self, assignment, address) -> None:
        self._rank = assignment.rank
        self._leave_rank_0()
        rank_0 = self._by_port[address.peer_port]
        if rank_0 is not self and not rank_0._is_closed:
            self._rank_0 = rank_0
            rank_0._members.append(self)
            self._on_hint(rank_0._hint)

    def close(self, *, left: bool = True) -> None:
        self._is_closed = True
        witnesses = [member for member in self._members if member._rank <= LAST_REPORTING_RANK]
        witnesses += filter(None, [self._rank_0])
        self._leave_rank_0()
        for member in list(self._members):
            member._leave_rank_0()

        def report() -> None:
            time.sleep(LONE_RECONNECT_SECONDS)
            for witness in witnesses:
                witness._on_died(self._node_id)

        if not left:
            fake_time.scheduler.start(report, fake_time.Process())

    def _leave_rank_0(self) -> None:
        if self._rank_0 is not None:
            self._rank_0._members.remove(self)
            self._rank_0 = None
