"""Shares one connection of redis-py among threads, for commands and for the messages of channels.

Replies come in the order of the commands. After any failure this order is unknown, so the connection ends.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from queue import Empty, Queue
from time import monotonic
from typing import Any, TypeAlias

from rdzv_core.endpoint import Address

from .loop import LOOP, TAP, Tap
from .refusals import NOT_OFFERED, Refusal, failure_of

__all__ = ["Inbox", "NotSent", "Stream", "Word"]

Word: TypeAlias = bytes | str | int

_MOST_MESSAGES = 1000


class NotSent(ConnectionError):
    """The connection ended before the command was sent."""


class Inbox:
    """The messages of some channels that have arrived, and were not taken yet."""

    def __init__(self, channels: Sequence[str]) -> None:
        self.channels = dict.fromkeys(channel.encode() for channel in channels)
        self.messages: deque[bytes] = deque(maxlen=_MOST_MESSAGES)
        self.wake_ups: Queue[None] = Queue()
        self.has_overflowed = False
        self.newest = b""  # the last message that was not empty, also if it was taken

    def put(self, message: bytes) -> None:
        """Add a message. If there are too many, the oldest is lost."""
        self.has_overflowed |= len(self.messages) == _MOST_MESSAGES
        self.messages.append(message)
        self.newest = message or self.newest
        if self.wake_ups.empty():
            self.wake_ups.put(None)


@dataclass(slots=True)
class _Request:
    data: bytes = b""
    verb: Word = ""
    unconfirmed: int = 0  # channels; the server confirms each with a push, and sends no reply
    inbox: Inbox | None = None
    outcome: Queue[Any] = field(default_factory=Queue)


class Stream:
    """A connection to one server. All deadlines are by the monotonic clock.

    A call raises the server's ``Refusal``, or what ended the connection: an ``OSError``, ``NotRedis`` or ``TooLarge``.
    """

    def __init__(self, connection: Any, address: Address | None, tls_name: str | None) -> None:
        self.connection, self.address = connection, address
        self.tap = Tap(tls_name)
        self.takes_both = False  # it takes commands after it has subscribed, which needs RESP3
        self.is_sharded = False  # channels belong to one shard of a cluster
        self.is_replica = self.has_answered = False
        self.is_asking = False  # the server is importing the slot, so ASKING goes before each command
        self._loop = LOOP.get()
        self._has_work = asyncio.Event()
        self._lock = threading.RLock()  # guards what follows
        self._unsent: list[_Request] = []
        self._sent: deque[_Request] = deque()
        self._inboxes: set[Inbox] = set()
        self._has_subscribed = self._is_retired = False
        self._failure: Exception | None = None

    def connect(self, deadline: float) -> None:
        """Let redis-py connect and log in."""
        with self._lock:
            if self._failure is not None:
                raise self._failure
            self._sent.append(login := _Request())
        self._loop.call_soon_threadsafe(lambda: self._loop.tasks.add(self._loop.create_task(self._serve())))
        self._outcome(login, deadline)

    def is_usable(self) -> bool:
        """Whether it takes commands."""
        return self._failure is None and not self._is_retired

    def ask(self, deadline: float, *command: Word) -> Any:
        """Send a command, and return its reply."""
        if self.is_asking:
            self._queue(["ASKING"])
        return self._outcome(self._queue(command), deadline)

    def ask_if_allowed(self, deadline: float, *command: Word) -> Any:
        """Like :meth:`ask`, but return None if the server does not know or allow the command."""
        try:
            return self.ask(deadline, *command)
        except Refusal as refusal:
            if refusal.code not in NOT_OFFERED:
                raise
        return None

    def subscribe(self, inbox: Inbox) -> Callable[[float], None]:
        """Subscribe in one packet with the next command, or when the returned function waits for the confirmation."""
        with self._lock:
            self._has_subscribed = True
            self._inboxes.add(inbox)
            verb = b"SSUBSCRIBE" if self.is_sharded else b"SUBSCRIBE"
            return partial(self._outcome, self._queue([verb, *inbox.channels], len(inbox.channels), inbox))

    def unsubscribe(self, inbox: Inbox, deadline: float) -> None:
        """Stop filling ``inbox``, and leave the channels that no other one needs."""
        with self._lock:
            self._inboxes.discard(inbox)
            if not (unused := set(inbox.channels).difference(*(other.channels for other in self._inboxes))):
                return
            request = self._queue([b"SUNSUBSCRIBE" if self.is_sharded else b"UNSUBSCRIBE", *unused], len(unused))
        self._outcome(request, deadline)

    def take(self, inbox: Inbox, deadline: float) -> list[bytes]:
        """Take all messages. Wait for the first one until the deadline."""
        while not inbox.messages and self._failure is None and (left := deadline - monotonic()) > 0:
            with suppress(Empty):
                inbox.wake_ups.get(timeout=min(left, 3600))
        if not inbox.messages:
            self._loop.catch_up()
        if not inbox.messages and self._failure is not None:
            raise self._failure
        return [inbox.messages.popleft() for _ in range(len(inbox.messages))]

    def retire(self) -> None:
        """Close the connection as soon as the commands that were sent have their replies."""
        with self._lock:
            self._is_retired = True
            if not self._sent:
                self.close("another server may have the run now")

    def close(self, why: str | Exception = "this client has closed the connection") -> None:
        """Close the connection, and wake the threads that wait on it. Idempotent."""
        with self._lock:
            if self._failure is None:
                self._failure = ConnectionAbortedError(why) if isinstance(why, str) else why
                self._loop.call_soon_threadsafe(self._abort)
            while self._sent:
                self._sent.pop().outcome.put(self._failure)
            while self._unsent:
                self._unsent.pop().outcome.put(NotSent(str(self._failure)))
            for inbox in self._inboxes:
                inbox.wake_ups.put(None)

    def _queue(self, command: Sequence[Word], channels: int = 0, inbox: Inbox | None = None) -> _Request:
        request = _Request(b"".join(self.connection.pack_command(*command)), command[0], channels, inbox)
        with self._lock:
            self._unsent.append(request)
            if self._failure is not None:
                self.close()
        return request

    def _outcome(self, request: _Request, deadline: float) -> Any:
        if self._unsent:
            self._loop.call_soon_threadsafe(self._has_work.set)
        try:
            outcome = request.outcome.get(timeout=max(deadline - monotonic(), 0))
        except Empty:
            self._loop.catch_up()
            if request.outcome.empty():
                self.close("another call on this connection got no answer")
                raise TimeoutError("timeout") from None
            outcome = request.outcome.get()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    # -- on the event loop

    def _abort(self) -> None:
        self._has_work.set()
        if self.tap.transport is not None:
            self.tap.transport.abort()  # redis-py would wait until a frozen server has taken all data

    async def _serve(self) -> None:
        TAP.set(self.tap)
        reading = self._loop.create_task(self._read())
        try:
            while await self._has_work.wait() and self._failure is None:
                self._has_work.clear()
                is_open = self.tap.failure is None and self.tap.transport and not self.tap.transport.is_closing()
                if is_open and self.connection.is_connected:  # else redis-py would connect again
                    with self._lock:
                        requests, self._unsent = self._unsent, []
                        self._sent += requests
                    if requests:
                        await self.connection.send_packed_command(b"".join([request.data for request in requests]))
        except Exception as error:
            self.close(failure_of(error, self.tap.failure))
        reading.cancel()
        await asyncio.wait([reading])
        await self.connection.disconnect(nowait=True)
        self._loop.tasks.discard(asyncio.current_task())

    async def _read(self) -> None:
        try:
            reply = await self.connection.connect()
            while self._deliver(reply):
                self.tap.size = 0
                try:
                    reply = await self.connection.read_response(disconnect_on_error=False, push_request=True)
                except Exception as error:
                    if not isinstance(reply := failure_of(error), Refusal):
                        raise
        except Exception as error:
            self.close(failure_of(error, self.tap.failure))

    def _deliver(self, reply: Any) -> bool:
        """Return whether to read on. redis-py returns a push as a plain list, so only its form tells it apart."""
        with self._lock:
            match reply if self._has_subscribed else None:
                case [b"message" | b"smessage", bytes(channel), bytes(message)] if b"}:" in channel:
                    for inbox in self._inboxes:
                        if channel in inbox.channels:
                            inbox.put(message)
                case [bytes(kind), _, int()] if kind.endswith(b"subscribe"):
                    if self._sent and self._sent[0].verb == kind.upper():
                        self._sent[0].unconfirmed -= 1
                        if not self._sent[0].unconfirmed:
                            self._sent.popleft().outcome.put(None)
                    else:  # the cluster has moved the slot
                        self._is_retired = True
                case _ if self._sent:
                    self._inboxes.discard(self._sent[0].inbox)  # a subscription gets a reply only if it is refused
                    self._sent.popleft().outcome.put(reply)
                case _:
                    self.close(str(reply) if isinstance(reply, Refusal) else "a reply came without a command")
            if self._is_retired:
                self.retire()
            return self._failure is None
