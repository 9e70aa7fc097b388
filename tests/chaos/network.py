"""A host for each node and each server, and a network that loses the packets between any of them."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

from tests.jobs.lan import Host, Lan, in_namespace, ip

NODE_HOSTS = ("n0", "n1", "n2", "n3", "n4")
SERVER_HOSTS = ("s0", "s1", "s2")
LAST_PRIORITY = 30_000


class Network(Lan):
    """Use it as a context manager."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, *NODE_HOSTS, *SERVER_HOSTS)
        self.node_hosts = [self.hosts[name] for name in NODE_HOSTS]
        self.server_hosts = [self.hosts[name] for name in SERVER_HOSTS]
        self._priorities = itertools.count(1)

    def __enter__(self) -> Network:
        super().__enter__()

        # By default, a host accepts its own packets before it looks at any other rule.
        for host in self.hosts.values():
            ip("rule", "add", "priority", str(LAST_PRIORITY), "lookup", "local", within=host.namespace)
            ip("rule", "delete", "priority", "0", within=host.namespace)
        return self

    def put_nodes_on_one_host(self) -> None:
        self.node_hosts = [self.node_hosts[0]] * len(NODE_HOSTS)

    @contextmanager
    def drop(self, senders: Iterable[Host], receivers: Iterable[Host]) -> Iterator[None]:
        """Lose the packets of one direction. The receiver drops them, so the sender gets no error."""
        with ExitStack() as rules:
            for sender, receiver in itertools.product(senders, receivers):
                if sender is receiver:
                    continue

                priority = str(next(self._priorities))  # its own, because two cuts may drop the same packets
                rule = ("priority", priority, "from", sender.address, "ipproto", "tcp", "blackhole")
                ip("rule", "add", *rule, within=receiver.namespace)
                rules.callback(ip, "rule", "delete", *rule, within=receiver.namespace)
            yield

    @contextmanager
    def split(self, side: list[Host]) -> Iterator[None]:
        """These hosts reach only each other."""
        rest = [host for host in self.hosts.values() if host not in side]
        with self.drop(side, rest), self.drop(rest, side):
            yield


def on(host: Host) -> AbstractContextManager[None]:
    """Move this thread to a host's network. The sockets, threads and processes that it creates stay there."""
    return in_namespace(host.namespace)
