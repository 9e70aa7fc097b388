"""Waits for the messages of channels. Where a server has none for this user, it tells the caller when to poll."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from time import monotonic

from rdzv_core.errors import RendezvousConnectionError, visible
from rdzv_core.kit.forks import PerProcess

from .attempt import Attempt
from .link import Link
from .refusals import FAILURES, NOT_OFFERED, Refusal, Then, next_step
from .stream import Inbox, Stream

__all__ = ["Channels", "Closed", "Subscription"]

logger = logging.getLogger("rdzv_core.redis")  # torchrun shows what is logged below rdzv_core

_SUBSCRIBE = "subscribe to the run's channels"
_POLLING_SECONDS = 60.0  # then a client tries to subscribe again
_MOST_UNANSWERED = 3  # so many subscriptions in a row without an answer are no accident
_POLL_SHARE = 1 / 4  # the pause between two polls, as a share of the time that the caller has waited
_SHORTEST_POLL = 0.02  # seconds
_LONGEST_POLL = 1.0


class Closed(Exception):
    """The link was closed while a call waited."""


class Channels:
    """Knows whether one client gets messages."""

    def __init__(self, link: Link) -> None:
        self.link = link
        self._right_to_warn = threading.Lock()  # never released, so only the first thread that gets it warns
        self._polls_until = 0.0
        self._unanswered = 0  # subscriptions in a row that got no answer

    @property
    def polls(self) -> bool:
        """Whether the client must read again and again to see a change."""
        return monotonic() < self._polls_until

    def note_publish_error(self, refusal: Refusal) -> None:
        """A script could not publish. The other nodes probably have the same rights, so their messages are missing."""
        # Poll for ever if the refusal lasts until people repair something. Other refusals end by themselves.
        if next_step(refusal) is Then.GIVE_UP:
            self._start_polling(f"publish ({refusal})", math.inf)

    def _start_polling(self, why: str, seconds: float = _POLLING_SECONDS) -> None:
        self._polls_until = max(self._polls_until, monotonic() + seconds)
        is_first_time = self._right_to_warn.acquire(blocking=False)
        if is_first_time:
            logger.warning(
                "This node polls Redis at %s, because it cannot %s. Rounds take longer and cost the server more. "
                "Allow SUBSCRIBE and PUBLISH on the channels '%s:{*', as the README of rdzv-redis shows.",
                self.link.target,
                visible(why),
                self.link.target.prefix,
            )

    def subscribe(self, inbox: Inbox) -> Stream | None:
        """Return the connection that fills ``inbox``; None if the client must poll."""
        attempt = Attempt(where=self.link, what=_SUBSCRIBE)
        return self.link.call(attempt, partial(self._try_to_subscribe, inbox), listens=True)

    def _try_to_subscribe(self, inbox: Inbox, stream: Stream, deadline: float) -> Stream | None:
        try:
            await_confirmation = stream.subscribe(inbox)
            # Wait beyond the deadline, until the server counts as dead. If a slow server made its clients poll, it
            # would become slower still.
            silent_at = self.link.patience.silent_at(heard_at=monotonic(), size=0)  # no extra time for a large request
            await_confirmation(max(deadline, silent_at))
        except Refusal as refusal:
            if refusal.code not in NOT_OFFERED:
                raise
            # The server does not know the command, or this user may not run it.
            self._start_polling(f"subscribe ({refusal})")
            return None
        except (ConnectionResetError, TimeoutError) as failure:
            # Some proxies close the connection at SUBSCRIBE, or drop the command. An outage looks the same, so retry on
            # a new connection, and poll only after several such failures in a row.
            stream.retire()
            self._unanswered += 1
            if self._unanswered < _MOST_UNANSWERED:
                raise
            self._start_polling(f"subscribe (SUBSCRIBE gets no answer: {failure})")
            return None

        self._unanswered = 0
        return stream


class _Subscribed:
    """The connection on which this process has subscribed."""

    stream: Stream | None = None


class Subscription:
    """Receives the messages of some channels. For one thread at a time.

    Call :meth:`open` before each :meth:`next`. If it returns True, read the current state.
    """

    def __init__(self, channels: Channels, *names: str) -> None:
        self._channels = channels
        self._link = channels.link
        self._names = names
        self._inbox = Inbox(names)
        self._subscribed = PerProcess(_Subscribed)

    @property
    def newest(self) -> bytes:
        """The last message with a text that has arrived; empty if none has. Any thread may ask."""
        return self._inbox.newest

    def add(self, name: str) -> None:
        """Let the next :meth:`open` subscribe to one more channel. Any thread may call it."""
        self._names += (name,)

    def open(self) -> bool:
        """Subscribe, unless it is subscribed. Return whether it may have missed messages since the last call."""
        if self._link.closed:
            raise Closed
        if self._channels.polls:  # a client that polls misses all messages
            return True

        has_new_channels = len(self._inbox.channels) < len(self._names)
        if has_new_channels:  # unsubscribe, so that all channels are subscribed together below
            self.release()

        is_subscribed = self._subscribed.get().stream is not None
        if is_subscribed:  # then only a full inbox can have lost a message
            has_missed = self._inbox.has_overflowed
            self._inbox.has_overflowed = False
            return has_missed

        self._inbox = Inbox(self._names)
        try:
            self._subscribed.get().stream = self._channels.subscribe(self._inbox)
        except RendezvousConnectionError:
            if self._link.closed:
                raise Closed from None
            raise
        return True  # what was sent before the subscription is lost

    @contextmanager
    def opening(self) -> Iterator[None]:
        """Subscribe for the first time, so that the server gets that before the command in the ``with`` block.

        If one connection carries both commands and messages, which needs RESP3, the two are sent in the same packet.
        """
        # This call sends nothing. It only returns the connection for messages, and opens that if necessary.
        attempt = Attempt(where=self._link, what=_SUBSCRIBE)
        stream = self._link.call(attempt, lambda stream, _: stream, listens=True)
        # If one connection cannot take both commands and messages, the command could overtake the subscription. So wait
        # for the confirmation first.
        if not stream.takes_both:
            with suppress(Closed):
                self.open()
            yield
            return

        self._inbox = Inbox(self._names)
        await_confirmation = stream.subscribe(self._inbox)
        yield
        with suppress(*FAILURES):  # if the subscription has failed, the next open() tries again and reports why
            await_confirmation(monotonic() + self._link.target.read_timeout)
            self._subscribed.get().stream = stream

    def next(self, timeout: float = 0.0, waited: float = 0.0) -> list[bytes]:
        """Return the messages that have arrived. Wait for one up to ``timeout``, or until it is time to poll.

        The pause between two polls is a quarter of the seconds that the caller has ``waited``.

        Raises:
            RendezvousConnectionError: The connection is lost; :meth:`open` makes a new one.
            Closed: The link was closed.
        """
        stream = self._subscribed.get().stream
        # A client may have to poll although it has subscribed: then the writers are not allowed to publish.
        if stream is None or self._channels.polls:
            poll_pause = max(waited * _POLL_SHARE, _SHORTEST_POLL)
            timeout = min(timeout, poll_pause, _LONGEST_POLL)
        if stream is None:  # there is no subscription, so no message can end the pause
            self._link.pause(timeout)
            return []

        try:
            return stream.take(self._inbox, monotonic() + timeout)
        except FAILURES as failure:
            self._subscribed.get().stream = None
            if self._link.closed:
                raise Closed from None
            # With `may_have_run`, the error says that the server stopped answering, and not that it was never reached.
            attempt = Attempt(where=self._link, what=f"listen to {self._names[0]}", may_have_run=True)
            raise attempt.error(failure, next_step(failure)) from failure

    def discard(self) -> None:
        """Drop the messages that have arrived, and a connection that has broken meanwhile."""
        if self._subscribed.peek():
            with suppress(RendezvousConnectionError):
                self.next()  # takes the messages without waiting; its result is not needed

    def release(self) -> None:
        """Unsubscribe."""
        subscribed = self._subscribed.get()
        stream, subscribed.stream = subscribed.stream, None
        if stream is not None:
            with suppress(*FAILURES):
                stream.unsubscribe(self._inbox, monotonic() + self._link.target.read_timeout)
