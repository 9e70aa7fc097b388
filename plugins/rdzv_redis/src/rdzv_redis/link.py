"""The calls of one client: which connection they take, and when they are retried.

Most calls do no harm if they reach the server twice, because they contain a token, a sequence number or a value that
never changes. If the connection breaks, they are retried with growing random pauses until their time is up. A
connection is made in the background, and outlives a call that is late. A forked child opens its own connections.
"""

from __future__ import annotations

import os
import re
import threading
import weakref
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, nullcontext
from functools import partial
from time import monotonic
from typing import Any, TypeVar

from rdzv_core.backend import Unpicklable
from rdzv_core.endpoint import Address
from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.backoff import Backoff
from rdzv_core.kit.forks import PerProcess
from rdzv_core.kit.patience import Connector, Patience, insisting

from .answers import address_in
from .attempt import Attempt
from .cluster import Cluster
from .connection import Target
from .login import Dialler
from .loop import LOOP
from .lua import Caller
from .refusals import FAILURES, Obstacle, Refusal, Then, may_have_written, next_step
from .sentinels import Sentinels
from .stream import NotSent, Stream, Word
from .witnesses import Shard

__all__ = ["Link"]

T = TypeVar("T")

_FIRST_PAUSE = 0.02
_LONGEST_PAUSE = 0.5


class _Connections:
    """What a link has in one process."""

    def __init__(self, mode: str, patience: Patience) -> None:
        self.dialler = Dialler(patience)
        self.finder = Sentinels(self.dialler) if mode == "sentinel" else Cluster(self.dialler)
        self.connecting = threading.Lock()  # guards what follows
        self.stream: Stream | None = None
        self.listener: Stream | None = None
        self.new_stream = Connector(patience, Stream.close)
        self.new_listener: Connector[Stream] | None = None  # leads to the server of `stream`
        weakref.finalize(self, _close_later, self.dialler, os.getpid()).atexit = False


def _close_later(dialler: Dialler, pid: int) -> None:
    if pid == os.getpid() and (loop := LOOP.peek()):  # the garbage collector's thread may hold a stream's lock
        loop.call_soon_threadsafe(dialler.close)


class Link(Unpicklable):
    """Calls to the server of one run, from any thread, on one connection. With RESP2, messages need a second.

    Args:
        target: The endpoint, and how to log in.
        key: A key of the run; it selects the server in a cluster.
        at: Use this server, whatever its role.
        listens_apart: Always take a second connection for messages. A server closes a connection with subscriptions
            if many megabytes wait to be sent on it.
    """

    def __init__(
        self, target: Target, key: str = "", *, at: Address | None = None, listens_apart: bool = False
    ) -> None:
        self.target = target
        self.key = key
        self.closed = False
        self._at = at
        self._listens_apart = listens_apart
        self._caller = Caller()
        self.patience = patience = Patience(target.read_timeout)
        self._connections = PerProcess(lambda: _Connections(target.mode, patience))

    def __str__(self) -> str:
        stream = self._connections.get().stream
        server = self._at or (self.target.mode != "single" and stream and stream.address)
        return f"{self.target} (server {server})" if server else str(self.target)

    # -- calls

    def run(
        self,
        what: str,
        name: str,
        keys: Sequence[str],
        arguments: Sequence[Word],
        *,
        read: Callable[[Any], T] = int,  # type: ignore[assignment]
        writes: bool = True,
        repeatable: bool = True,
        replicas: int = 0,
    ) -> tuple[T, Attempt]:
        """Run the script ``name``. Return what ``read`` makes of its reply, and whether it may have run more than once.

        A script that is not ``repeatable`` is retried only if it has surely not run. ``what`` says what it does, for
        errors. The call returns when so many ``replicas`` have the write.
        """
        attempt = Attempt(where=self, what=what, writes=writes)

        def exchange(stream: Stream, deadline: float) -> Any:
            with nullcontext() if repeatable else insisting():
                reply = self._caller.call(stream, deadline, name, (len(keys), *keys, *arguments))
            if replicas:
                was_unsure, attempt.unsure = attempt.unsure, True
                _wait_for_replicas(stream, deadline, replicas)
                attempt.unsure = was_unsure
            return reply

        return attempt.understand(read, self.call(attempt, exchange, repeatable=repeatable)), attempt

    def command(
        self, what: str, *command: Word, read: Callable[[Any], T] = lambda reply: reply, writes: bool = False
    ) -> T:
        """Run one command. Return what ``read`` makes of the reply. For the other arguments, see :meth:`run`."""
        attempt = Attempt(where=self, what=what, writes=writes)
        return attempt.understand(read, self.call(attempt, lambda stream, deadline: stream.ask(deadline, *command)))

    def shards(self) -> list[Shard]:
        """Return the servers behind Sentinels, or of a cluster; each primary once."""
        finder = self._connections.get().finder
        return self.call(Attempt(where=self, what="list the servers"), lambda _, end: finder.shards(self.target, end))

    def on_each_primary(self, work: Callable[[Link], T]) -> list[T]:
        """Do something on each primary of a cluster, or on the only one."""
        if self.target.mode != "cluster":
            return [work(self)]
        with ExitStack() as links:
            return [work(links.enter_context(closing(Link(self.target, at=one.primary)))) for one in self.shards()]

    def call(
        self,
        attempt: Attempt,
        exchange: Callable[[Stream, float], T],
        *,
        repeatable: bool = True,
        listens: bool = False,
    ) -> T:
        """Call ``exchange`` with a connection and a deadline, again if that can help. ``listens``: to subscribe."""
        deadline = monotonic() + self.target.read_timeout
        pauses = Backoff(_FIRST_PAUSE, _LONGEST_PAUSE)
        failure: Exception | None = None
        while not self.closed:
            try:
                return self._try(attempt, exchange, deadline, listens)
            except FAILURES as latest:
                is_retry = failure is not None
                if failure is None or not isinstance(latest.__cause__ or latest, TimeoutError):
                    failure = latest  # otherwise the last try may have had no time
                then = self._next_step(failure, is_retry=is_retry)
            wait = pauses.next()
            may_retry = then in (Then.RETRY, Then.RECONNECT) and (repeatable or not attempt.unsure)
            if not may_retry or monotonic() + wait >= deadline:
                raise attempt.error(failure, then) from failure
            self.pause(wait)
        text = f"This client of Redis at {self.target} was closed."
        raise RendezvousConnectionError(text, maybe_applied=attempt.writes and attempt.unsure, backend="redis")

    def _try(self, attempt: Attempt, exchange: Callable[[Stream, float], T], deadline: float, listens: bool) -> T:
        attempt.stream = None
        stream = attempt.stream = self._connected(deadline, listens)
        try:
            return exchange(stream, deadline) if listens else self._follow_ask(exchange, stream, deadline)
        except FAILURES as failure:
            if isinstance(failure, Refusal):
                attempt.unsure |= may_have_written(failure)
            elif not isinstance(failure, NotSent):
                attempt.unsure = True
            is_late = isinstance(failure, TimeoutError)  # the stream knows whether it is dead
            if not is_late and next_step(failure) in (Then.RECONNECT, Then.REPORT_AND_RECONNECT):
                stream.retire()
                if listens and isinstance(failure, Refusal) and (other := self._connections.get().stream):
                    other.retire()  # it leads to the same server
            raise

    def _follow_ask(self, exchange: Callable[[Stream, float], T], stream: Stream, deadline: float) -> T:
        """While a cluster moves the slot, a call may have to go to the new server."""
        try:
            return exchange(stream, deadline)
        except Refusal as refusal:
            found = re.fullmatch(r"ASK \d+ (\S*):(\d+)", str(refusal))
            if not found or self.target.mode != "cluster":
                raise
            try:
                address = self.target.remap(address_in((found[1] or stream.connection.host).encode(), found[2]))
                other = self._connections.get().dialler.open(self.target, address, deadline)
            except (*FAILURES, ValueError) as failure:
                raise refusal from failure
        with closing(other):
            if not other.ask_if_allowed(deadline, "ASKING"):
                raise Refusal(found[0])
            other.is_asking = True
            return exchange(other, deadline)

    def _next_step(self, failure: Exception, *, is_retry: bool) -> Then:
        """Some failures mean a wrong setting if a new connection has not helped."""
        code = failure.code if isinstance(failure, Refusal) else ""
        if is_retry and (code == "NOAUTH" or (code == "MOVED" and self.target.mode != "cluster")):
            return Then.GIVE_UP
        return next_step(failure)

    # -- connections

    def _connected(self, deadline: float, listens: bool) -> Stream:
        own = self._connections.get()
        if not listens and (stream := own.stream) is not None:
            stream.await_late_replies(deadline)
        if not own.connecting.acquire(timeout=max(deadline - monotonic(), 0)):
            raise own.new_stream.timeout_error()
        try:
            if own.stream is None or not own.stream.is_usable():
                own.stream = None
                if own.listener is not None:
                    own.listener.retire()
                if own.new_listener is not None:
                    own.new_listener.close()
                own.new_listener = Connector(self.patience, Stream.close)
                own.stream = own.new_stream.take(self._open, deadline, is_open=Stream.is_usable)
                if isinstance(own.finder, Sentinels):
                    own.finder.primary = own.stream.address
            if not listens or (own.stream.takes_both and not self._listens_apart):
                return own.stream
            if own.listener is None or not own.listener.is_usable():
                assert own.new_listener is not None
                ips = [own.stream.connection.host] if own.stream.address else []
                connect = partial(own.dialler.open, self.target, own.stream.address, ips=ips)
                own.listener = own.new_listener.take(connect, deadline, is_open=Stream.is_usable)
            return own.listener
        finally:
            own.connecting.release()

    def _open(self, deadline: float) -> Stream:
        own = self._connections.get()
        if self._at or self.target.mode == "single":
            address = self._at or next(iter(self.target.endpoint.addresses), None)
            return own.dialler.open(self.target, address, deadline)
        return own.finder.open(self.target, self.key, deadline)

    def pause(self, seconds: float) -> None:
        """Sleep, but not beyond :meth:`close`."""
        self._connections.get().dialler.closed.wait(seconds)

    def close(self) -> None:
        """Close all connections and wake the threads that wait on them. Idempotent."""
        self.closed = True
        self._connections.get().dialler.close()


def _wait_for_replicas(stream: Stream, deadline: float, wanted: int) -> None:
    milliseconds = max(1, int(1000 * (deadline - monotonic()) / 2))  # the other half is for the answer
    found = stream.ask(deadline, "WAIT", wanted, milliseconds)
    if not isinstance(found, int) or found < wanted:
        text = f"{found} replicas confirmed the write within {milliseconds} ms, and wait_replicas is {wanted}."
        raise Obstacle(f"{text} Repair the replicas, or lower this option.", Then.REPORT_AND_RECONNECT)
