"""Reads the register of a run, and waits for its changes, with as few commands and bytes as possible.

Each write sends the register to all nodes. A message can be lost, so a client reads once after it has subscribed. It
can also be late, so a client takes it only if its token is newer than the caller's; otherwise it reads again.

A node also has a channel of its own. On it, rank 0 gets a new round before the others, and each member gets its page.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable
from time import monotonic
from typing import Any, TypeAlias

from rdzv_core.backend import KeepAliveAnswer, Token
from rdzv_core.errors import RendezvousStateError

from .answers import data_or_none
from .keys import RunKeys
from .subscription import Channels, Closed, Subscription

__all__ = ["RegisterReader", "is_token"]

_TOKEN = re.compile(r"([0-9]{1,15})\.[A-Za-z0-9_-]{1,32}")
_UNKNOWN: Any = object()
_ANNOUNCE_SECONDS = 0.05  # a node begins to wait and announces itself at the same time, in two threads

Announce: TypeAlias = Callable[[bool], tuple[KeepAliveAnswer, bytes | None]]
"""Announces a node. With True it also returns the register's bytes, unless the server has older functions."""


class RegisterReader:
    """What one client knows of the register. Any thread may read; one at a time may wait."""

    def __init__(self, channels: Channels, keys: RunKeys) -> None:
        self._link = channels.link
        self._keys = keys
        self._news = Subscription(channels, keys.register)
        self._first = threading.Lock()  # taken once, by the first announce or the first wait
        self._has_begun = threading.Event()
        self._has_node = False  # the subscription includes the channel of a node
        self._is_awaited = False  # a wait expects the register in the answer to the first announce
        self._answered: Any = _UNKNOWN  # that register
        self._page = b""  # the last message with a page
        self._lease_is_free = False  # a leader has given it up, and no wait has reported that yet
        self._heard: Any = _UNKNOWN  # the newest token that a wait has seen
        self._lost: Token | None = None  # the caller's token when a wait found the register empty

    def read(self) -> tuple[bytes, Token] | None:
        """Read the register. Its bytes are not sent again if a message has brought them."""
        if self._news.newest:
            token = self._link.command("read the register", "HGET", self._keys.register, "token", read=_token)
            if token is None:
                return None
            written, _, state = self._news.newest.partition(b" ")
            if _token(written) == token and is_token(token):
                return state, token
        return self._read_whole()

    def _read_whole(self) -> tuple[bytes, Token] | None:
        key = self._keys.register
        token, state = self._link.command("read the register", "HMGET", key, "token", "state", read=_token_and_state)
        if token is None:
            return None
        if state is None or not is_token(token):
            raise RendezvousStateError(
                f"The register of run {self._keys.run_id!r} at {self._link} (key '{key}') was not written by "
                "rdzv-redis: its token or its state is missing. Delete the key, or choose another run id.",
                run_id=self._keys.run_id,
                backend="redis",
            )
        return state, token

    def take_page(self, name: str) -> bytes | None:
        """Return this page once, if it came with the register; otherwise None."""
        message, head = self._page, b"@%d %b" % (len(name.encode()), name.encode())
        if not message.startswith(head):
            return None
        self._page = b""
        return message[len(head) :]

    def subscribe_before(self, node_id: str, announce: Announce) -> KeepAliveAnswer:
        """Subscribe before a node's first announce. The first wait then takes the register from its answer."""
        if not self._has_node:
            self._has_node = True
            self._news.add(self._keys.channel_of(node_id))
        if not self._first.acquire(blocking=False):
            return announce(False)[0]
        try:
            with self._news.opening():
                answer, state = announce(self._is_awaited)
            if answer.token is None:
                self._answered = None
            elif state is not None and is_token(answer.token):
                self._answered = state, answer.token
            return answer
        finally:
            self._has_begun.set()

    def wait(self, token: Token | None, timeout: float) -> tuple[bytes, Token] | None:
        """See :meth:`rdzv_core.backend.CoordinationBackend.wait_state`."""
        began = monotonic()
        try:
            if self._heard is _UNKNOWN:
                held = self._await_announce(token, timeout)
                if held is _UNKNOWN or token is not None or monotonic() - began >= timeout:
                    self._news.discard()  # from the time before the first wait
                elif held is None:
                    self._heard = None
                else:
                    state, self._heard = held
                    return state, self._heard
            return self._wait(token, began, timeout)
        except Closed:
            return None

    def _await_announce(self, token: Token | None, timeout: float) -> Any:
        """Give a first announce the time to subscribe. Return the register in its answer, or ``_UNKNOWN``."""
        if token is None:
            self._is_awaited = True
            self._has_begun.wait(min(timeout, _ANNOUNCE_SECONDS))
        if self._first.acquire(blocking=False):
            self._has_begun.set()
        self._has_begun.wait(4 * self._link.patience.silence)  # longer than login, subscribe and announce take
        held, self._answered = self._answered, _UNKNOWN
        return held

    def _wait(self, token: Token | None, began: float, timeout: float) -> tuple[bytes, Token] | None:
        messages: list[bytes] = []
        while True:
            if not messages:
                if self._news.open():
                    self._heard = _UNKNOWN
                if self._heard != token or monotonic() - began >= timeout:
                    messages = self._news.next()
            write = self._take_in(messages)
            if write and self._heard is not _UNKNOWN:
                written, _, state = write.partition(b" ")
                self._heard = written.decode("ascii", "replace")
                if _count(self._heard) > _count(token):
                    return state, self._heard
            if self._heard != token:
                held = self._read_whole()
                self._heard = token if held is None else held[1]
                # Report a lost register once; the next call waits for the next write.
                was_reported, self._lost = self._lost == token, token if held is None else None
                if self._heard != token or (held is None and token is not None and not was_reported):
                    return held
            waited = monotonic() - began
            if self._lease_is_free or waited >= timeout:
                self._lease_is_free = False
                return None
            messages = self._news.next(timeout - waited, waited)

    def _take_in(self, messages: list[bytes]) -> bytes:
        """Return the last write, or empty bytes. Note a page (``@...``) and a free lease (an empty message)."""
        write = b""
        for message in messages:
            if not message:
                self._lease_is_free = True
            elif message.startswith(b"@"):
                self._page = message
            else:
                write = message
        return write


def is_token(token: object) -> bool:
    """Whether a script of ours may have made this token."""
    return isinstance(token, str) and _TOKEN.fullmatch(token) is not None


def _count(token: Any) -> int:
    """The counter in a token. It tells a late message from a new one."""
    return int(found[1]) if isinstance(token, str) and (found := _TOKEN.fullmatch(token)) else 0


def _token(reply: Any) -> str | None:
    token = data_or_none(reply)
    return None if token is None else token.decode("ascii", "replace")


def _token_and_state(reply: Any) -> tuple[str | None, bytes | None]:
    token, state = reply
    return _token(token), data_or_none(state)
