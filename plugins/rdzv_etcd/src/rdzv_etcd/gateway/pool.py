"""The connections and watches of one client, and the member that it uses.

If a connection to the only member breaks, a firewall may have cut a watch's connection too, and a watch would never
notice. So each such watch is ended as soon as the member answers again, and its reader then opens a new one.
"""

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

    def __init__(self, cluster: Cluster, time_limits: Patience) -> None:
        self._time_limits = time_limits
        self._cluster = cluster
        self.member = SystemRandom().randrange(len(cluster.members))  # the one in use; random, to spread the nodes
        self.is_closed = False
        self._changed = threading.Condition()
        self._connections = [
            http.Pool(partial(self._dial, member), time_limits) for member in range(len(cluster.members))
        ]
        self._watches: set[Watch] = set()
        self._watches_to_reopen: set[Watch] = set()
        self._known_dead_connection_count = 0  # as of the last answer
        self._failed_members: set[int] = set()  # members that have failed since the last answer
        self._context: ssl.SSLContext | None = None
        self._files_version: object = None  # of the certificate files from which that context was made

    def connect(self, member: int, deadline: float) -> http.Connection:
        """Take a spare connection, or open one. The caller owns it. Raise ``Broken`` if that fails."""
        try:
            return self._connections[member].take_spare(deadline)
        except OSError as error:
            raise broken_by(error, sent=False, tls=self._cluster.tls) from error

    def _dial(self, member: int, deadline: float) -> http.Connection:
        """Open a connection. It uses certificates that were renewed since the last one."""
        if self._cluster.tls:
            version = self._cluster.files_version()
            if version != self._files_version:
                self._context = self._cluster.ssl_context()
                self._files_version = version

        host, port = self._cluster.members[member]
        return http.Connection(Address(host=host, port=port), self._context, deadline, patience=self._time_limits)

    @contextmanager
    def borrow(self, member: int, deadline: float) -> Iterator[http.Connection]:
        """Use an idle connection, or a new one. Raise its errors as ``Broken``."""
        connection = None
        try:
            with self._connections[member].borrow(deadline) as connection:
                yield connection
        except OSError as error:
            may_have_sent = connection is not None  # the caller has got the connection, and the error is from its block
            raise broken_by(error, sent=may_have_sent, tls=self._cluster.tls) from error
        if member != self.member:  # the client has switched to another member meanwhile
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

    def switch_away_from(self, member: int, broken: Broken) -> None:
        """After a try on this member has failed: use the next member, and end the watches on this one.

        If the endpoint has only one member, its watches stay, since opening new ones would add to an overload. If that
        member is merely slow (``broken.is_busy``), its connections stay too.
        """
        is_only_member = len(self._cluster.members) == 1
        if is_only_member and broken.is_busy:
            return

        with self._changed:
            self._failed_members.add(member)
            if self.member == member:  # otherwise another thread has moved on already
                self.member = (member + 1) % len(self._cluster.members)
                self._connections[member].close_idle()

            watches = [watch for watch in self._watches if watch.member == member]
            if not is_only_member:
                for watch in watches:
                    watch.end()
            elif broken.sent:  # the request had gone out, so the connection was open before it broke
                self._watches_to_reopen.update(watches)

    def note_answer(self, member: int) -> None:
        """Clean up after earlier failures, now that this member of etcd has answered a request.

        If a connection to the only member has died, those of the watches may be dead too. So the watches are ended, and
        their readers open new ones.
        """
        with self._changed:
            # Abandon the unanswered requests on the other members that have failed, so that those cancel the work.
            while self._failed_members:
                failed = self._failed_members.pop()
                if failed != member:
                    self._connections[failed].close_late()

            dead_connection_count = sum(connections.losses for connections in self._connections)
            if dead_connection_count != self._known_dead_connection_count:  # more have died since the last answer
                self._known_dead_connection_count = dead_connection_count
                if len(self._cluster.members) == 1:  # with several members, switch_away_from() ends the watches
                    self._watches_to_reopen |= self._watches

            while self._watches_to_reopen:
                self._watches_to_reopen.pop().end()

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
