"""One connection that several threads share, for commands and for the messages of channels.

It has no thread of its own. Of the threads that wait, one reads for all; when it has what it waits for, another takes
over. Replies come in the order of the commands. After any failure this order is unknown, so the connection ends.
"""

from __future__ import annotations

import select
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from time import monotonic
from typing import Any

from .resp import NotRedis, Push, Reader, Refusal, TooLarge, Word, encode

__all__ = ["Inbox", "NotSent", "Stream", "held"]

_PIECE = 65536  # more than a record of TLS, so none stays half read
_LONGEST_POLL = 3600.0
_HANDOVER_SECONDS = 10.0
_MOST_MESSAGES = 1000


class NotSent(ConnectionError):
    """The connection ended before the command was sent."""


class Inbox:
    """The messages of some channels that have arrived, and were not taken yet."""

    def __init__(self, channels: Sequence[str]) -> None:
        self.channels = dict.fromkeys(channel.encode() for channel in channels)
        self.messages: deque[bytes] = deque(maxlen=_MOST_MESSAGES)
        self.has_overflowed = False
        self.newest = b""
        """The last message that was not empty, also if it was taken."""

    def put(self, message: bytes) -> None:
        """Add a message. If there are too many, the oldest is lost."""
        self.has_overflowed |= len(self.messages) == _MOST_MESSAGES
        self.messages.append(message)
        self.newest = message or self.newest


@dataclass(slots=True)
class _Request:
    confirmed_by: bytes
    """The kind of the pushes that answer it; empty if a reply does."""
    missing: int
    reply: Any = None


class Stream:
    """A connection to one server. All deadlines are by the monotonic clock.

    A call raises the server's ``Refusal``, or what ended the connection: an ``OSError``, ``NotRedis`` or ``TooLarge``.

    Args:
        connected: The socket, which the stream owns from now on.
        not_ready: The errors of this socket that mean "try again later".

    Attributes:
        hello: What the server has said about itself; empty if it does not know HELLO.
        takes_both: Whether it takes commands after it has subscribed, which needs RESP3.
        is_sharded: Whether channels belong to one shard of a cluster.
    """

    def __init__(self, connected: socket.socket, not_ready: tuple[type[OSError], ...] = (BlockingIOError,)) -> None:
        self._socket = connected
        connected.setblocking(False)
        self.hello: dict[bytes, Any] = {}
        self.takes_both = False
        self.is_sharded = False
        self._not_ready = not_ready
        self._sending = threading.Lock()
        self._subscribing = threading.Lock()
        self._lock = threading.RLock()  # guards what follows, and the socket: TLS allows one thread at a time
        self._changed = threading.Condition(self._lock)
        self._has_waiters = False  # a thread may be waiting for the one that reads
        self._reader = Reader()
        self._requests: deque[_Request] = deque()
        self._held_back = b""  # a SUBSCRIBE that is sent with the next command
        self._inboxes: set[Inbox] = set()
        self._polled: set[int] = set()  # the events that threads wait for, without the lock
        self._polls = {event: select.poll() for event in (select.POLLIN, select.POLLOUT)}  # for one thread each
        for event, poll in self._polls.items():
            poll.register(connected, event)
        self._lists_are_pushes = False
        self._is_retired = False
        self._failure: Exception | None = None

    def __del__(self) -> None:
        self._socket.close()  # without a shutdown: after a fork, the parent still uses the connection

    def is_usable(self) -> bool:
        """Whether it takes commands. Notices if the server has closed it meanwhile."""
        with self._lock:
            if self._failure is None and select.POLLIN not in self._polled:
                self._receive()
            return self._failure is None and not self._is_retired

    # -- commands

    def ask(self, deadline: float, *command: Word) -> Any:
        """Send a command, and return its reply."""
        return self._exchange(_Request(b"", 1), encode(command), deadline)

    def _exchange(self, request: _Request, data: bytes, deadline: float) -> Any:
        try:
            with held(self._sending, deadline), self._lock:
                if self._failure is not None:
                    raise NotSent(str(self._failure))
                self._requests.append(request)
                data, self._held_back = self._held_back + data, b""
                self._send(memoryview(data), deadline)
            with self._lock:
                if not self._wait(lambda: not request.missing, deadline):
                    raise TimeoutError("timeout")
        finally:
            if request.missing:
                self.close("another call on this connection got no answer")
        if isinstance(request.reply, Refusal):
            raise request.reply
        return request.reply

    def _send(self, rest: memoryview, deadline: float) -> None:
        while rest and self._failure is None:
            try:
                rest = rest[self._socket.send(rest) :]
            except self._not_ready:
                if monotonic() > deadline:
                    raise TimeoutError("timeout while sending") from None
                self._poll(select.POLLOUT, deadline)
            except OSError as error:
                self._receive()  # the server may have said why it closes the connection
                self._end(error)

    # -- channels

    def subscribe(self, inbox: Inbox, deadline: float) -> None:
        """From now on, put the messages of its channels into ``inbox``."""
        with held(self._subscribing, deadline):
            with self._lock:
                self._lists_are_pushes = self.hello.get(b"proto") != 3
                self._inboxes.add(inbox)
            try:
                self._exchange(*self._channel_request(b"subscribe", [*inbox.channels]), deadline)
            except Refusal:
                with self._lock:
                    self._inboxes.discard(inbox)
                raise

    def subscribe_soon(self, inbox: Inbox) -> Callable[[], bool]:
        """Subscribe in one packet with the next command. The returned function says whether the server confirmed it."""
        request, data = self._channel_request(b"subscribe", [*inbox.channels])
        with self._lock:
            self._inboxes.add(inbox)
            self._requests.append(request)
            self._held_back += data
        return lambda: not request.missing and request.reply is None

    def unsubscribe(self, inbox: Inbox, deadline: float) -> None:
        """Stop filling ``inbox``, and leave the channels that no other one needs."""
        with self._lock:
            self._inboxes.discard(inbox)
        with held(self._subscribing, deadline):
            with self._lock:
                unused = set(inbox.channels).difference(*(other.channels for other in self._inboxes))
            if unused:
                self._exchange(*self._channel_request(b"unsubscribe", [*unused]), deadline)

    def _channel_request(self, verb: bytes, channels: list[bytes]) -> tuple[_Request, bytes]:
        verb = b"s" + verb if self.is_sharded else verb
        return _Request(verb, len(channels)), encode((verb.upper(), *channels))

    def next_message(self, inbox: Inbox, deadline: float) -> bytes | None:
        """Take the oldest message. Return None if there is none at the deadline."""
        with self._lock:
            return inbox.messages.popleft() if self._wait(inbox.messages.__len__, deadline) else None

    # -- reading; the caller has the lock

    def _wait(self, is_done: Callable[[], object], deadline: float) -> bool:
        is_late = False
        while not is_done():
            if self._failure is not None:
                raise self._failure
            if is_late:
                return False
            if select.POLLIN in self._polled:
                self._wait_for_reader(deadline)
            elif self._poll(select.POLLIN, deadline):
                self._receive()
            is_late = monotonic() >= deadline
        return True

    def _wait_for_reader(self, deadline: float) -> None:
        self._has_waiters = True
        if self._changed.wait(min(deadline - monotonic(), _LONGEST_POLL)) or select.POLLIN not in self._polled:
            return
        arrived = select.poll()
        arrived.register(self._socket, select.POLLIN)
        if arrived.poll(0):  # the server was in time, but this process is so busy that the reading thread has not run
            self._has_waiters = True
            self._changed.wait(_HANDOVER_SECONDS)

    def _poll(self, event: int, deadline: float) -> bool:
        """Wait without the lock until the socket is ready. Return whether it is."""
        self._polled.add(event)
        self._lock.release()
        try:
            ready = self._polls[event].poll(1000 * min(max(deadline - monotonic(), 0), _LONGEST_POLL))
        finally:
            self._lock.acquire()
            self._polled.discard(event)
            if self._has_waiters:
                self._has_waiters = False
                self._changed.notify_all()
            if self._failure is not None:
                self._end(self._failure)
        return bool(ready) and self._failure is None

    def _receive(self) -> None:
        try:
            piece = self._socket.recv(_PIECE)
            if not piece:
                self._end(ConnectionResetError("the server closed the connection"))
            for reply in self._reader.feed(piece):
                self._deliver(reply)
        except self._not_ready:
            return
        except (OSError, NotRedis, TooLarge) as error:
            self._end(error)
        except BaseException:  # such as Ctrl-C: a piece may be lost
            self.close("a call on this connection was interrupted")
            raise
        if self._is_retired:
            self.retire()

    def _deliver(self, reply: Any) -> None:
        if isinstance(reply, list if self._lists_are_pushes else Push):
            self._deliver_push(reply)
        elif self._requests:
            request = self._requests.popleft()
            request.reply, request.missing = reply, 0
        else:
            raise ConnectionError(str(reply) if isinstance(reply, Refusal) else "a reply came without a command")

    def _deliver_push(self, push: list[Any]) -> None:
        match push:
            case [b"message" | b"smessage", channel, message] if type(channel) is type(message) is bytes:
                for inbox in self._inboxes:
                    if channel in inbox.channels:
                        inbox.put(message)
            case [kind, _, _] if kind and self._requests and kind == self._requests[0].confirmed_by:
                self._requests[0].missing -= 1
                if not self._requests[0].missing:
                    self._requests.popleft()
            case [b"sunsubscribe", _, _]:  # the cluster has moved the slot
                self._is_retired = True

    # -- the end

    def retire(self) -> None:
        """Close the connection as soon as the commands that were sent have their replies."""
        with self._lock:
            self._is_retired = True
            if not self._requests:
                self.close("another server may have the run now")

    def close(self, why: str = "this client has closed the connection") -> None:
        """Close the connection, and wake the threads that wait on it. Idempotent."""
        with self._lock:
            self._end(ConnectionAbortedError(why))

    def _end(self, failure: Exception) -> None:
        self._failure = self._failure or failure
        self._changed.notify_all()
        if self._polled:  # wake these threads; the last one closes the socket, whose number may then be used again
            with suppress(OSError):
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)
        else:
            self._socket.close()


@contextmanager
def held(lock: threading.Lock, deadline: float) -> Iterator[None]:
    """Hold a lock. Raise ``TimeoutError`` if another thread still has it at the deadline."""
    if not lock.acquire(timeout=max(deadline - monotonic(), 0)):
        raise TimeoutError("timeout")
    try:
        yield
    finally:
        lock.release()
