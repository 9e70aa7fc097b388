"""Shares one connection of redis-py among threads, for commands and for the messages of channels.

Replies come in the order of the commands. After any failure this order is unknown, so the connection ends. A late reply
is no failure: it is dropped when it comes, and new calls wait for that.

After ``retire()``, a stream takes no new calls, and closes when no caller waits for a reply.

The socket is served by an event loop in another thread.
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
from typing import Any
from weakref import WeakSet

from rdzv_core.endpoint import Address
from rdzv_core.kit.patience import Patience

from .loop import LOOP, TAP, Tap
from .redis_py import failure_of
from .refusals import NOT_OFFERED, Obstacle, Refusal, Then

__all__ = ["Inbox", "NotSent", "Stream", "Word"]

type Word = bytes | str | int

_MOST_MESSAGES = 1000
_LONGEST_QUEUE_WAIT = 3600  # seconds; a queue refuses an infinite timeout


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
        if len(self.messages) == _MOST_MESSAGES:
            self.has_overflowed = True
        self.messages.append(message)
        if message:
            self.newest = message

        if self.wake_ups.empty():  # one wake-up is enough for all messages
            self.wake_ups.put(None)


@dataclass(slots=True, eq=False)
class _Request:
    """A command, from when it is queued until its reply comes."""

    data: bytes = b""
    verb: Word = ""
    unconfirmed: int = 0  # channels; the server confirms each with a push, and sends no reply
    inbox: Inbox | None = None  # of a subscription
    outcome: Queue[Any] = field(default_factory=Queue)  # gets the reply, or an exception
    asked_at: float = field(default_factory=monotonic)
    is_late: bool = False  # its caller has gone


class Stream:
    """A connection to one server. All deadlines are by the monotonic clock.

    A call raises the server's ``Refusal``, or what ended the connection: an ``OSError``, ``NotRedis`` or ``TooLarge``.
    """

    def __init__(self, connection: Any, address: Address | None, tls_name: str | None, patience: Patience) -> None:
        self.connection = connection
        self.address = address
        self.tap = Tap(tls_name)
        self._patience = patience
        self._loop = LOOP.get()
        self._has_work = asyncio.Event()  # wakes the task that sends: commands are queued, or the stream has ended

        # What is known of the server. Other modules set these, mostly during the login.
        self.takes_both = False  # it takes commands after it has subscribed, which needs RESP3
        self.is_sharded = False  # channels belong to one shard of a cluster
        self.is_replica = False  # if so, the login does not accept it as the primary
        self.has_answered = False  # it has replied during the login, so no PING is needed to prove that it is Redis
        self.is_asking = False  # the server is importing the slot, so ASKING goes before each command

        self._lock = threading.RLock()  # guards what follows
        self._unsent: list[_Request] = []
        self._sent: deque[_Request] = deque()
        self._late: list[_Request] = []
        self._replied = threading.Condition(self._lock)  # notified when a late request gets its reply, or is given up
        self._replied_at = -math.inf
        self._inboxes: WeakSet[Inbox] = WeakSet()
        self._has_subscribed = False
        self._is_retired = False
        self._failure: Exception | None = None  # why the connection has ended

    def connect(self, deadline: float) -> None:
        """Let redis-py log in, and wait for that. If ``self.tap`` has a connected socket already, redis-py uses it."""
        with self._lock:
            # The stream was closed before it began. The task that closes the socket will never start, so close it here.
            if self._failure is not None:
                if self.tap.socket is not None:
                    self.tap.socket.close()
                raise self._failure

            login = _Request()  # redis-py sends the commands; the end of its login counts as their reply
            self._sent.append(login)

        self._loop.call_soon_threadsafe(self._start_serving)
        self._send_and_wait(login, deadline)

    def is_usable(self) -> bool:
        """Whether it takes commands."""
        return self._failure is None and not self._is_retired

    def await_late_replies(self, deadline: float) -> None:
        """Wait until the server has answered the calls that gave up, or close the connection if it does not.

        More commands would add to the server's load. And if a proxy has dropped a command, later ones would
        get each other's replies.
        """
        while (request := self._oldest_late_request()) is not None:
            self._await_late_reply(request, deadline)

    def _oldest_late_request(self) -> _Request | None:
        return next(iter(self._late), None)  # needs no lock, even if another thread empties the list

    def _await_late_reply(self, request: _Request, deadline: float) -> None:
        """Wait once for the reply to a call that has timed out. The caller then looks again.

        If even a late reply is overdue, give the connection up. If only the present call's time is up, raise an error
        that allows a retry.
        """
        due = self._late_reply_due(request)
        if monotonic() >= due:
            self._drop_if_still_overdue(request)
            return

        # A caller such as the store may allow more time than the deadline of one call. That is `patience.end`.
        end_of_call = max(deadline, self._patience.end)
        left = min(due, end_of_call) - monotonic()
        if left > 0:
            with self._replied:
                self._replied.wait_for(lambda: self._oldest_late_request() is not request, left)
        # This call has no time left, but the reply may still come. If it has just become overdue, the next turn acts.
        elif monotonic() < due:
            text = f"it has not answered the last command for {monotonic() - request.asked_at:.1f} s."
            raise Obstacle(f"{text} This node waits for that before it sends more.", Then.RETRY)

    def ask(self, deadline: float, *command: Word) -> Any:
        """Send a command, and return its reply."""
        if self.is_asking:
            self._queue(["ASKING"])
        request = self._queue(command)
        return self._send_and_wait(request, deadline)

    def ask_if_allowed(self, deadline: float, *command: Word) -> Any:
        """Like :meth:`ask`, but return None if the server does not know or allow the command."""
        try:
            return self.ask(deadline, *command)
        except Refusal as refusal:
            if refusal.code not in NOT_OFFERED:
                raise
        return None

    def subscribe(self, inbox: Inbox) -> Callable[[float], None]:
        """Queue a subscription. Return a function that takes a deadline, and waits for the server's confirmation.

        The subscription is sent with the next command, or when that function is called.
        """
        with self._lock:
            self._has_subscribed = True
            self._inboxes.add(inbox)
            verb = b"SSUBSCRIBE" if self.is_sharded else b"SUBSCRIBE"
            request = self._queue([verb, *inbox.channels], confirmations=len(inbox.channels), inbox=inbox)
            return partial(self._send_and_wait, request)

    def unsubscribe(self, inbox: Inbox, deadline: float) -> None:
        """Stop filling ``inbox``, and leave the channels that no other one needs."""
        with self._lock:
            self._inboxes.discard(inbox)
            channels_of_others = [other.channels for other in self._inboxes]
            unused = set(inbox.channels).difference(*channels_of_others)
            if not unused:
                return

            verb = b"SUNSUBSCRIBE" if self.is_sharded else b"UNSUBSCRIBE"
            request = self._queue([verb, *unused], confirmations=len(unused))  # the server confirms each channel
        self._send_and_wait(request, deadline)

    def take(self, inbox: Inbox, deadline: float) -> list[bytes]:
        """Take all messages. Wait for the first one until the deadline."""
        while not inbox.messages and self._failure is None:
            left = deadline - monotonic()
            if left <= 0:
                break
            with suppress(Empty):  # sleep until a message comes, the connection ends, or the time is up
                inbox.wake_ups.get(timeout=min(left, _LONGEST_QUEUE_WAIT))

        if not inbox.messages:
            self._loop.catch_up()  # a message may have arrived that the loop has not read yet
        # If the connection has ended, the caller first gets the messages that came before, and the next call raises.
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

            # A command that was sent may have run. One that was not is safe to retry.
            while self._sent:
                self._sent.pop().outcome.put(self._failure)
            while self._unsent:
                self._unsent.pop().outcome.put(NotSent(str(self._failure)))

            for inbox in self._inboxes:
                inbox.wake_ups.put(None)
            self._late.clear()
            self._replied.notify_all()

    def _queue(self, command: Sequence[Word], confirmations: int = 0, inbox: Inbox | None = None) -> _Request:
        """Add a command to the next packet. :meth:`_send_and_wait` sends that."""
        data = b"".join(self.connection.pack_command(*command))
        request = _Request(data=data, verb=command[0], unconfirmed=confirmations, inbox=inbox)
        with self._lock:
            self._unsent.append(request)
            if self._failure is not None:
                self.close()  # gives the request its error
        return request

    def _send_and_wait(self, request: _Request, deadline: float) -> Any:
        """Send the queued commands, and return the reply to ``request``, or raise its error.

        The wait may last beyond ``deadline``; ``Patience`` decides that.
        """
        if self._unsent:
            self._loop.call_soon_threadsafe(self._has_work.set)

        # Bytes that arrive extend the time limit. So an empty queue is not yet a timeout: the limit is computed again.
        while True:
            silent_at = self._silent_at(request)
            due = self._patience.answer_due(deadline, request.asked_at, silent_at)  # the deadline, or later
            try:
                outcome = request.outcome.get(timeout=max(due - monotonic(), 0))
                break
            except Empty:
                # The reply may have arrived, and only the thread of the event loop is behind.
                self._loop.catch_up()
                self._raise_if_timed_out(request, deadline)

        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def _raise_if_timed_out(self, request: _Request, deadline: float) -> None:
        """Raise ``TimeoutError`` if the request has no reply and its time limit, which can move, has passed.

        The request is noted as late, so that new calls wait for its reply. The connection is given up instead if the
        server counts as dead, or if it already takes no new calls.
        """
        with self._lock:
            now = monotonic()
            silent_at = self._silent_at(request)
            if not request.outcome.empty():  # the reply has come at the last moment
                return
            if now < self._patience.answer_due(deadline, request.asked_at, silent_at):  # the limit has moved meanwhile
                return

            request.is_late = True
            self._late.append(request)

            # A stream waits for the late reply of a slow server. But it is dropped if the server is silent, or if it
            # is retired, and so was open only for the callers that still waited.
            if self._is_retired or now >= silent_at:
                self._drop()
        raise TimeoutError("timeout")

    def _silent_at(self, request: _Request) -> float:
        """Return when the server counts as dead, unless more comes from it."""
        last_sign_of_life = max(request.asked_at, self._replied_at)

        # The first bytes of a long answer are a sign of life too. Complete pub/sub messages are not: they keep coming
        # even if a proxy has dropped our command.
        if self.tap.partial_size:
            last_sign_of_life = max(last_sign_of_life, self.tap.received_at)
        return self._patience.silent_at(last_sign_of_life, len(request.data))

    def _late_reply_due(self, late: _Request) -> float:
        return self._patience.late_answer_due(late.asked_at, self._silent_at(late))

    def _drop_if_still_overdue(self, late: _Request) -> None:
        """Drop the connection, unless the reply has come at the last moment."""
        self._loop.catch_up()
        with self._lock:
            if late in self._late and monotonic() >= self._late_reply_due(late):
                self._drop()

    def _drop(self) -> None:
        """Stop waiting for late replies, and retire the stream. Callers that still wait may yet get their replies."""
        self._late.clear()
        self._replied.notify_all()
        self.retire("the server has not answered for too long")

    # -- on the event loop

    def _abort(self) -> None:
        self._has_work.set()
        if self.tap.transport is not None:
            self.tap.transport.abort()  # redis-py would wait until a frozen server has taken all data

    def _start_serving(self) -> None:
        self._loop.tasks.add(self._loop.create_task(self._serve()))

    async def _serve(self) -> None:
        """Send commands until the connection ends, and then clean up. A second task logs in, and reads."""
        TAP.set(self.tap)  # a context variable: the event loop uses this tap when redis-py opens the socket
        reading = self._loop.create_task(self._read())
        try:
            while True:
                await self._has_work.wait()
                if self._failure is not None:
                    break
                self._has_work.clear()
                await self._send_queued()
        except Exception as error:
            self.close(failure_of(error, self.tap.failure))

        reading.cancel()
        await asyncio.wait([reading])
        await self.connection.disconnect(nowait=True)
        if self.tap.socket is not None:  # redis-py has not taken it
            self.tap.socket.close()
        self._loop.tasks.discard(asyncio.current_task())

    async def _send_queued(self) -> None:
        """Send all queued commands in one packet."""
        # On a connection that has ended, redis-py would connect again. The reading task reports the end instead.
        transport = self.tap.transport
        is_open = self.tap.failure is None and transport is not None and not transport.is_closing()
        if not is_open or not self.connection.is_connected:
            return

        with self._lock:
            requests, self._unsent = self._unsent, []
            self._sent += requests
        if requests:
            await self.connection.send_packed_command(b"".join([request.data for request in requests]))

    async def _read(self) -> None:
        """Log in, and then deliver replies and messages until the connection ends."""
        if asyncio.current_task() is None:  # the timeouts of redis-py would fail
            text = "asyncio does not know its own tasks in this process. nest_asyncio causes that."
            self.close(Obstacle(f"{text} Do not call nest_asyncio.apply(), or use another backend.", Then.GIVE_UP))
            return

        try:
            # The end of the login is delivered like a reply, to the request that `connect` waits for.
            reply = await self.connection.connect()
            while self._deliver(reply):
                self.tap.partial_size = 0  # the answer is complete
                try:
                    reply = await self.connection.read_response(disconnect_on_error=False, push_request=True)
                except Exception as error:
                    reply = failure_of(error)
                    # An error reply is delivered like any other. After all other errors, the order of replies is lost.
                    if not isinstance(reply, Refusal):
                        raise
        except Exception as error:
            self.close(failure_of(error, self.tap.failure))

    def _deliver(self, reply: Any) -> bool:
        """Pass on a reply or a push. Return whether to read on."""
        with self._lock:
            was_push = self._has_subscribed and self._deliver_push(reply)
            if not was_push:
                self._deliver_reply(reply)

            if self._is_retired:
                self.retire()  # this may have been the last reply that a caller waited for
            return self._failure is None

    def _deliver_push(self, reply: Any) -> bool:
        """Deliver ``reply`` if it is a push, and return whether it is. Only its form tells: both are plain lists."""
        match reply:
            # A message. An ordinary reply, such as a list of keys, may begin with "message" too. So also check for
            # "}:", which each of our channels has in its name.
            case [b"message" | b"smessage", bytes(channel), bytes(message)] if b"}:" in channel:
                for inbox in self._inboxes:
                    if channel in inbox.channels:
                        inbox.put(message)
                return True
            # A confirmation: (un)subscribe, the channel, and the number of subscriptions.
            case [bytes(kind), _, int()] if kind.endswith(b"subscribe"):
                self._note_confirmation(kind.upper())
                return True
            case _:
                return False

    def _note_confirmation(self, verb: bytes) -> None:
        """The server has subscribed to one channel, or has unsubscribed from one."""
        was_asked_for = bool(self._sent) and self._sent[0].verb == verb
        # A server unsubscribes a client by itself when the cluster has moved the channel's slot to another server.
        if not was_asked_for:
            self._is_retired = True
            return

        request = self._sent[0]
        request.unconfirmed -= 1
        if not request.unconfirmed:
            self._answer_oldest(reply=None)  # all channels are confirmed, and the command has no other reply

    def _deliver_reply(self, reply: Any) -> None:
        if not self._sent:  # no command waits for this reply, so the order of replies is lost
            self.close(str(reply) if isinstance(reply, Refusal) else "a reply came without a command")
            return

        if refused_inbox := self._sent[0].inbox:  # a subscription gets a reply only if it is refused
            self._inboxes.discard(refused_inbox)
        self._answer_oldest(reply)

    def _answer_oldest(self, reply: Any) -> None:
        request = self._sent.popleft()
        self._replied_at = monotonic()
        self._patience.note_answer(self._replied_at - request.asked_at)
        request.outcome.put(reply)

        if request in self._late:
            self._late.remove(request)
            self._replied.notify_all()
