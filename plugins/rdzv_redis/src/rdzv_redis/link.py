"""The calls of one client: which connection they take, and when they are retried.

Most calls do no harm if they reach the server twice, because they contain a token, a sequence number or a value that
never changes. If the connection breaks, they are retried with growing random pauses until their time is up. A forked
child opens its own connections.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from random import SystemRandom
from time import monotonic
from typing import Any, TypeVar

from rdzv_core.backend import Unpicklable
from rdzv_core.endpoint import Address
from rdzv_core.errors import RendezvousConnectionError

from .attempt import FAILURES, Attempt, Obstacle, next_step
from .connection import Target
from .login import Dialler
from .lua import Caller
from .refusals import Then, may_have_written, meaning_of
from .resp import Refusal, Word
from .stream import NotSent, Stream, held
from .topology import Shard, Topology

__all__ = ["Link"]

T = TypeVar("T")

_FIRST_PAUSE = 0.02
_LONGEST_PAUSE = 0.5
_CHANCE = SystemRandom()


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
        self._has_worked = False
        self._begin()

    def _begin(self) -> None:
        self._pid = os.getpid()
        self._dialler = Dialler()
        self._connecting = threading.Lock()  # guards what follows
        self._topology = Topology(self._dialler, self.target.endpoint.addresses)
        self._address: Address | None = None
        self._stream: Stream | None = None
        self._listener: Stream | None = None

    def _of_this_process(self) -> None:
        if self._pid != os.getpid():
            self._begin()  # a forked child must not use its parent's sockets

    def __str__(self) -> str:
        is_named = self._address is None or (self.target.mode == "single" and self._at is None)
        return str(self.target) if is_named else f"{self.target} (server {self._address})"

    # -- calls

    def run(
        self,
        what: str,
        name: str,
        keys: Sequence[str],
        arguments: Sequence[Word],
        *,
        writes: bool,
        repeatable: bool = True,
        replicas: int = 0,
    ) -> tuple[Any, Attempt]:
        """Run the script ``name``. Return its reply, and whether it may have run more than once.

        Args:
            what: What the call does, for errors.
            name: The file in ``scripts/``.
            keys: The keys that it uses.
            arguments: Its other arguments.
            writes: Whether it may change the store.
            repeatable: Whether it may run twice. If not, it is retried only if it has surely not run.
            replicas: How many replicas must have the write before the call returns.
        """
        attempt = Attempt(where=self, what=what, writes=writes)

        def exchange(stream: Stream, deadline: float) -> Any:
            reply = self._caller.call(stream, deadline, name, (len(keys), *keys, *arguments))
            if replicas:
                was_unsure, attempt.unsure = attempt.unsure, True
                _wait_for_replicas(stream, deadline, replicas)
                attempt.unsure = was_unsure
            return reply

        return self.call(attempt, exchange, repeatable=repeatable), attempt

    def command(
        self, what: str, *command: Word, read: Callable[[Any], Any] = lambda reply: reply, writes: bool = False
    ) -> Any:
        """Run one command. Return what ``read`` makes of the reply. For the other arguments, see :meth:`run`."""
        attempt = Attempt(where=self, what=what, writes=writes)
        return attempt.understand(read, self.call(attempt, lambda stream, deadline: stream.ask(deadline, *command)))

    def shards(self) -> list[Shard]:
        """Return the servers behind Sentinels, or of a cluster; each primary once."""

        def ask(_: Stream, deadline: float) -> list[Shard]:
            with held(self._connecting, deadline):
                return self._topology.find_shards(self.target, deadline)

        found = self.call(Attempt(where=self, what="list the servers"), ask)
        return [*{shard.primary: shard for shard in found}.values()]

    def on_each_primary(self, work: Callable[[Link], T]) -> list[T]:
        """Do something on each primary of a cluster, or on the only one."""
        if self.target.mode != "cluster":
            return [work(self)]
        links = [Link(self.target, at=shard.primary) for shard in self.shards()]
        try:
            return [work(link) for link in links]
        finally:
            for link in links:
                link.close()

    def call(
        self,
        attempt: Attempt,
        exchange: Callable[[Stream, float], T],
        *,
        repeatable: bool = True,
        listens: bool = False,
    ) -> T:
        """Call ``exchange`` with a connection and a deadline, again if that can help. ``listens``: to subscribe."""
        self._of_this_process()
        deadline = monotonic() + self.target.read_timeout
        pause = _FIRST_PAUSE
        failure: Exception | None = None
        while not self.closed:
            try:
                return self._try(attempt, exchange, deadline, listens)
            except FAILURES as latest:
                if failure is None or not isinstance(latest, TimeoutError):  # the last try may have had no time
                    failure = latest
                then = self._next_step(failure, is_retry=pause != _FIRST_PAUSE)
            wait = pause * _CHANCE.uniform(0.5, 1.5)
            may_retry = then in (Then.RETRY, Then.RECONNECT) and (repeatable or not attempt.unsure)
            if not may_retry or monotonic() + wait >= deadline:
                raise attempt.error(failure, then) from failure
            self.pause(wait)
            pause = min(2 * pause, _LONGEST_PAUSE)
        raise RendezvousConnectionError(
            f"This client of Redis at {self.target} was closed.",
            maybe_applied=attempt.writes and attempt.unsure,
            backend="redis",
        )

    def _try(self, attempt: Attempt, exchange: Callable[[Stream, float], T], deadline: float, listens: bool) -> T:
        stream = attempt.stream = self._connected(deadline, listens)
        try:
            reply = exchange(stream, deadline)
        except FAILURES as failure:
            if isinstance(failure, Refusal):
                attempt.unsure |= may_have_written(failure)
            elif not isinstance(failure, NotSent):
                attempt.unsure = True
            if next_step(failure) in (Then.RECONNECT, Then.REPORT_AND_RECONNECT):
                stream.retire()
                if listens and self._stream is not None and isinstance(failure, Refusal):
                    self._stream.retire()  # it leads to the same server
            raise
        self._has_worked |= not listens
        return reply

    def _next_step(self, failure: Exception, *, is_retry: bool) -> Then:
        """Some failures mean a wrong setting at the start, and a change on the server later."""
        then = next_step(failure)
        code = meaning_of(failure).code if isinstance(failure, Refusal) else ""
        if code == "NOAUTH" and (is_retry or not self._has_worked):
            return Then.GIVE_UP  # a new login has not helped
        if code == "MOVED" and self.target.mode != "cluster" and is_retry and not self._has_worked:
            return Then.GIVE_UP
        if code == "WRONGPASS" and self._has_worked and self.target.password_file:
            return Then.REPORT  # the file may be renewed after the server
        return then

    # -- connections

    def _connected(self, deadline: float, listens: bool) -> Stream:
        with held(self._connecting, deadline):
            if self._stream is None or not self._stream.is_usable():
                if self._listener is not None:
                    self._listener.retire()
                self._stream = self._open_primary(deadline)
            if not listens or (self._stream.takes_both and not self._listens_apart):
                return self._stream
            if self._listener is None or not self._listener.is_usable():
                self._listener = self._dialler.open(self.target, self._address, deadline)
            return self._listener

    def _open_primary(self, deadline: float) -> Stream:
        self._address = None
        self._address = self._at or self._topology.find_primary(self.target, self.key, deadline)
        stream = self._dialler.open(self.target, self._address, deadline)
        if self.target.mode != "single" and self._at is None and stream.hello.get(b"role") == b"replica":
            stream.close()
            raise Obstacle("this server was named as the primary, but is a replica now.", Then.RECONNECT)
        return stream

    def pause(self, seconds: float) -> None:
        """Sleep, but not beyond :meth:`close`."""
        self._dialler.closed.wait(seconds)

    def close(self) -> None:
        """Close all connections and wake the threads that wait on them. Idempotent."""
        self._of_this_process()
        self.closed = True
        self._dialler.close()


def _wait_for_replicas(stream: Stream, deadline: float, wanted: int) -> None:
    milliseconds = max(1, int(1000 * (deadline - monotonic()) / 2))  # the other half is for the answer
    found = stream.ask(deadline, "WAIT", wanted, milliseconds)
    if not isinstance(found, int) or found < wanted:
        raise Obstacle(
            f"{found} replicas confirmed the write within {milliseconds} ms, and wait_replicas is {wanted}. Repair the "
            "replicas, or lower this option.",
            Then.REPORT_AND_RECONNECT,
        )
