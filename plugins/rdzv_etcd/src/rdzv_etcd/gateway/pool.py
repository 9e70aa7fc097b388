"""The connections and watches of one client, and the member that it uses."""

from __future__ import annotations

import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from random import SystemRandom

from rdzv_core.endpoint import Address
from rdzv_core.kit import http
from rdzv_core.kit.patience import Patience

from .cluster import Cluster
from .errors import Broken, EtcdClosed, broken_by
from .watch import Watch


class Pool:
    """Lends connections, and keeps those to the member in use for later calls. Thread-safe."""

    def __init__(self, cluster: Cluster, patience: Patience) -> None:
        self._patience = patience
        self._cluster = cluster
        self.member = SystemRandom().randrange(len(cluster.members))  # spreads nodes over members
        self.is_closed = False
        self._changed = threading.Condition()
        self._connections = [http.Pool(partial(self._dial, member), patience) for member in range(len(cluster.members))]
        self._watches: set[Watch] = set()
        self._doubted: set[Watch] = set()
        self._losses = 0  # dead connections, at the last answer
        self._left: set[int] = set()  # members that have failed since the last answer
        self._context: ssl.SSLContext | None = None
        self._files_version: object = None

    def connect(self, member: int, deadline: float) -> http.Connection:
        """Take a spare connection, or open one. The caller owns it. Raise ``Broken`` if that fails."""
        try:
            return self._connections[member].take_spare(deadline)
        except OSError as error:
            raise broken_by(error, sent=False, tls=self._cluster.tls) from error

    def _dial(self, member: int, deadline: float) -> http.Connection:
        if self._cluster.tls and (version := self._cluster.files_version()) != self._files_version:
            self._context, self._files_version = self._cluster.ssl_context(), version
        host, port = self._cluster.members[member]
        return http.Connection(Address(host=host, port=port), self._context, deadline, patience=self._patience)

    @contextmanager
    def borrow(self, member: int, deadline: float) -> Iterator[http.Connection]:
        """Use an idle connection, or a new one. Raise its errors as ``Broken``."""
        connection = None
        try:
            with self._connections[member].borrow(deadline) as connection:
                yield connection
        except OSError as error:
            raise broken_by(error, sent=connection is not None, tls=self._cluster.tls) from error
        if member != self.member:
            self._connections[member].close_idle()

    def add_watch(self, watch: Watch) -> None:
        """From now on, this watch ends with the pool, or when its member fails."""
        with self._changed:
            self._watches.add(watch)
            if self.is_closed:
                watch.end()

    def close_watch(self, watch: Watch) -> None:
        """Close a watch."""
        with self._changed:
            self._watches.discard(watch)
        watch.close()

    def is_silent(self, member: int) -> bool:
        """Whether a request to this member has had no answer for too long, and no later one has had one."""
        return self._connections[member].is_silent

    def leave(self, member: int, broken: Broken) -> None:
        """After a failed call: use another member, and end the watches on this one.

        The only member keeps its watches, since new ones would add to an overload. If it is busy, it keeps all its
        connections. But if one has broken, a firewall may have cut those of the watches too: they are doubted.
        """
        if broken.is_busy and len(self._cluster.members) == 1:
            return
        with self._changed:
            self._left.add(member)
            if self.member == member:
                self.member = (member + 1) % len(self._cluster.members)
                self._connections[member].close_idle()
            for watch in (watch for watch in self._watches if watch.member == member):
                if len(self._cluster.members) > 1:
                    watch.end()
                elif broken.sent:
                    self._doubted.add(watch)

    def note_answer(self, member: int) -> None:
        """Cancel the late requests on other members, and end the doubted watches. Their readers open new ones."""
        with self._changed:
            while self._left:
                if (other := self._left.pop()) != member:
                    self._connections[other].close_late()
            if self._losses != (losses := sum(connections.losses for connections in self._connections)):
                self._losses = losses
                self._doubted |= {watch for watch in self._watches if len(self._cluster.members) == 1}
            while self._doubted:
                self._doubted.pop().end()

    def pause(self, seconds: float) -> None:
        """Wait, but return early when the pool is closed."""
        with self._changed:
            self._changed.wait_for(lambda: self.is_closed, seconds)

    def check_open(self) -> None:
        """Raise ``EtcdClosed`` after :meth:`close`."""
        if self.is_closed:
            raise EtcdClosed(f"This client of etcd at {self._cluster} was closed.")

    def close(self) -> None:
        """Close all connections and wake the threads that wait on them."""
        with self._changed:
            self.is_closed = True
            self._changed.notify_all()
            for connections in self._connections:
                connections.close()
            for watch in self._watches:
                watch.end()
