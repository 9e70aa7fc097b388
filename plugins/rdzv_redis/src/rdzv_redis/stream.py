"""Shares one connection of redis-py among threads, for commands and for the messages of channels.

Replies come in the order of the commands. After any failure this order is unknown, so the connection ends. A late reply
is no failure: it is dropped when it comes, and new calls wait for that.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from queue import Empty, Queue
from time import monotonic
from typing import Any, TypeAlias
from weakref import WeakSet

from rdzv_core.endpoint import Address
from rdzv_core.kit.patience import Patience

from .loop import LOOP, TAP, Tap
from .refusals import NOT_OFFERED, Obstacle, Refusal, Then, failure_of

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


@dataclass(slots=True, eq=False)
class _Request:
    data: bytes = b""
    verb: Word = ""
    unconfirmed: int = 0  # channels; the server confirms each with a push, and sends no reply
    inbox: Inbox | None = None
    outcome: Queue[Any] = field(default_factory=Queue)
    asked_at: float = field(default_factory=monotonic)
    is_late: bool = False  # its caller has gone


class Stream:
    """A connection to one server. All deadlines are by the monotonic clock.

    A call raises the server's ``Refusal``, or what ended the connection: an ``OSError``, ``NotRedis`` or ``TooLarge``.
    """

    def __init__(self, connection: Any, address: Address | None, tls_name: str | None, patience: Patience) -> None:
        self.connection, self.address = connection, address
        self._patience = patience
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
        self._late: list[_Request] = []
        self._replied = threading.Condition(self._lock)  # to a late request, or the connection has ended
        self._replied_at = -math.inf
        self._inboxes: WeakSet[Inbox] = WeakSet()
        self._has_subscribed = self._is_retired = False
        self._failure: Exception | None = None

    def connect(self, deadline: float) -> None:
        """Let redis-py log in, on the tap's socket if it has one."""
        with self._lock:
            if self._failure is not None:
                if self.tap.socket is not None:
                    self.tap.socket.close()
                raise self._failure
            self._sent.append(login := _Request())
        self._loop.call_soon_threadsafe(lambda: self._loop.tasks.add(self._loop.create_task(self._serve())))
        self._outcome(login, deadline)

    def is_usable(self) -> bool:
        """Whether it takes commands."""
        return self._failure is None and not self._is_retired

    def await_late_replies(self, deadline: float) -> None:
        """Wait until the server has answered the calls that gave up, or close the connection if it does not.

        More commands would add to its load. And if a proxy has dropped one, they would get each other's replies.
        """
        while late := self._late[:1]:
            due = self._late_reply_due(late[0])
            if monotonic() >= due:
                self._give_up(late[0])
            elif (left := min(due, max(deadline, self._patience.end)) - monotonic()) > 0:
                with self._replied:
                    self._replied.wait_for(lambda: self._late[:1] != late, left)
            elif monotonic() < due:
                text = f"it has not answered the last command for {monotonic() - late[0].asked_at:.1f} s."
                raise Obstacle(f"{text} This node waits for that before it sends more.", Then.RETRY)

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

    def retire(self, why: str = "another server may have the run now") -> None:
        """Close the connection as soon as no caller waits for a reply."""
        with self._lock:
            self._is_retired = True
            if all(request.is_late for request in self._sent):
                self.close(why)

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
            self._late.clear()
            self._replied.notify_all()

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
        while True:
            due = self._patience.answer_due(deadline, request.asked_at, self._silent_at(request))
            try:
                outcome = request.outcome.get(timeout=max(due - monotonic(), 0))
                break
            except Empty:
                self._loop.catch_up()
                self._check_time(request, deadline)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def _check_time(self, request: _Request, deadline: float) -> None:
        """Raise ``TimeoutError`` if the caller's time is over, and there is no reply."""
        with self._lock:
            now, silent_at = monotonic(), self._silent_at(request)
            if not request.outcome.empty() or now < self._patience.answer_due(deadline, request.asked_at, silent_at):
                return
            request.is_late = True
            self._late.append(request)
            if self._is_retired or now >= silent_at:
                self._drop()
        raise TimeoutError("timeout")

    def _silent_at(self, request: _Request) -> float:
        """Whole messages do not count as a sign of life: they would hide a command that a proxy has dropped."""
        heard_at = max(request.asked_at, self._replied_at, self.tap.heard_at if self.tap.size else -math.inf)
        return self._patience.silent_at(heard_at, len(request.data))

    def _late_reply_due(self, late: _Request) -> float:
        return self._patience.late_answer_due(late.asked_at, self._silent_at(late))

    def _give_up(self, late: _Request) -> None:
        self._loop.catch_up()
        with self._lock:
            if late in self._late and monotonic() >= self._late_reply_due(late):
                self._drop()

    def _drop(self) -> None:
        """Take no more calls. One that cannot be sent again may still wait for its reply."""
        self._late.clear()
        self._replied.notify_all()
        self.retire("the server has not answered for too long")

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
        if self.tap.socket is not None:
            self.tap.socket.close()
        self._loop.tasks.discard(asyncio.current_task())

    async def _read(self) -> None:
        if asyncio.current_task() is None:  # the timeouts of redis-py would fail
            text = "asyncio does not know its own tasks in this process. nest_asyncio causes that from Python 3.14 on."
            self.close(Obstacle(f"{text} Do not call nest_asyncio.apply(), or use another backend.", Then.GIVE_UP))
            return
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
                            self._answer(None)
                    else:  # the cluster has moved the slot
                        self._is_retired = True
                case _ if self._sent:
                    if refused := self._sent[0].inbox:  # a subscription gets a reply only if it is refused
                        self._inboxes.discard(refused)
                    self._answer(reply)
                case _:
                    self.close(str(reply) if isinstance(reply, Refusal) else "a reply came without a command")
            if self._is_retired:
                self.retire()
            return self._failure is None

    def _answer(self, reply: Any) -> None:
        request, self._replied_at = self._sent.popleft(), monotonic()
        self._patience.note_answer(self._replied_at - request.asked_at)
        request.outcome.put(reply)
        if request in self._late:
            self._late.remove(request)
            self._replied.notify_all()
