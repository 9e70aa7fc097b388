r"""Writes commands and reads replies in RESP2 and RESP3, the protocols of Redis. Uses no socket.

>>> encode(("GET", "a"))
b'*2\r\n$3\r\nGET\r\n$1\r\na\r\n'
>>> reader = Reader()
>>> reader.feed(b"*2\r\n:1\r\n$2\r\nh"), reader.feed(b"i\r\n")
([], [[1, b'hi']])
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, TypeAlias

from rdzv_core.kit.dialling import LARGEST_ANSWER

__all__ = ["NotRedis", "Push", "Reader", "Refusal", "TooLarge", "Word", "encode"]

Word: TypeAlias = bytes | str | int
"""The name of a command, or an argument."""

_DEEPEST = 16  # lists in lists
_LONGEST_LINE = 65536

# The first byte of a value tells its kind.
_WITH_LENGTH = b"$=!"
_WITH_ITEMS = b"*>%~|"
_KINDS = _WITH_LENGTH + _WITH_ITEMS + b"+-:_#,("

# A message of a channel, up to its text. Most of what a node reads are these, and a whole round waits for them.
_MESSAGE = re.compile(rb">3\r\n\$(?:7\r\n(message)|8\r\n(smessage))\r\n\$(\d{1,4})\r\n([^\r]*)\r\n\$(\d{1,9})\r\n")


class Refusal(Exception):
    """An error reply. Its text is the server's."""

    def __init__(self, text: str) -> None:
        super().__init__(text.partition(", with args beginning with")[0])  # those of AUTH are user and password


class NotRedis(Exception):
    """The bytes are not a reply of Redis."""


class TooLarge(Exception):
    """The reply is larger than any that a run needs."""


class Push(list[Any]):
    """What a server sends by itself in RESP3, such as a message of a channel."""


def encode(command: Sequence[Word]) -> bytes:
    """Return the bytes of a command.

    Raises:
        TypeError: A word is neither bytes, text nor a whole number.
    """
    parts = [b"*%d\r\n" % len(command)]
    for word in command:
        data = word.encode() if isinstance(word, str) else b"%d" % word if isinstance(word, int) else word
        parts.append(b"$%d\r\n%b\r\n" % (len(data), data))
    return b"".join(parts)


class Reader:
    """Reads the replies of one connection, from pieces of any size.

    Both protocols give the same values: a map is a list of its keys and values, and a fraction stays bytes. Memory is
    used for what has arrived, never for what the server announces.
    """

    def __init__(self) -> None:
        self._pieces: list[bytes] = []  # received and not yet read
        self._missing = 0  # bytes that a long text still lacks
        self._size = 0  # of the reply so far
        self._open: list[tuple[int, int, list[Any]]] = []  # incomplete lists: kind, length, items

    def feed(self, piece: bytes) -> list[Any]:
        """Return the replies that this piece completes. An error reply is a :class:`Refusal`, which is not raised.

        Raises:
            NotRedis, TooLarge: The connection cannot be used any longer.
        """
        self._pieces.append(piece)
        self._size += len(piece)
        self._missing -= len(piece)
        if self._size > LARGEST_ANSWER:
            raise TooLarge(f"more than {LARGEST_ANSWER} bytes")
        if self._missing > 0:
            return []
        data = b"".join(self._pieces)
        try:
            return self._read(data)
        except ValueError as error:
            raise NotRedis(repr(data[:40])) from error

    def _read(self, data: bytes) -> list[Any]:
        replies, at, size = [], 0, len(data)
        while at < size:
            if not self._open and (found := _MESSAGE.match(data, at)):
                plain, sharded, channel_size, channel, text_size = found.groups()
                end = found.end() + int(text_size)
                if end + 2 <= size and len(channel) == int(channel_size):
                    replies.append(Push((plain or sharded, channel, data[found.end() : end])))
                    at = end + 2
                    self._size = size - at
                    continue
            kind, end = data[at], data.find(b"\r\n", at)
            if kind not in _KINDS or (end < 0 and size - at > _LONGEST_LINE):
                raise ValueError("no value begins here")
            if end < 0:
                break
            line, after = data[at + 1 : end], end + 2
            if kind in _WITH_LENGTH and (length := int(line)) >= 0:
                self._missing = after + length + 2 - size
                if self._missing > 0:
                    break
                value, at = _text(kind, data[after : after + length]), after + length + 2
            elif kind in _WITH_ITEMS and (length := int(line)) > 0:
                if len(self._open) == _DEEPEST:
                    raise ValueError("too many lists in lists")
                self._open.append((kind, 2 * length if kind in b"%|" else length, []))
                at = after
                continue
            else:
                value, at = _line(kind, line), after
            if complete := self._add(value):
                replies += complete
                self._size = size - at
        self._pieces = [data[at:]] if at < size else []
        return replies

    def _add(self, value: Any) -> list[Any] | None:
        """Put a value into the list that waits for it. If that completes a reply, return a list with this reply."""
        while self._open:
            kind, length, items = self._open[-1]
            items.append(value)
            if len(items) < length:
                return None
            self._open.pop()
            if kind in b"|":  # remarks on the value that follows
                return None
            value = Push(items) if kind in b">" else items
        return [value]


def _text(kind: int, data: bytes) -> Any:
    if kind in b"$+,":
        return data
    return data[len("txt:") :] if kind in b"=" else Refusal(data.decode("utf-8", "replace"))


def _line(kind: int, line: bytes) -> Any:
    if kind in b":(":
        return int(line)
    if kind in b"+-,":
        return _text(kind, line)
    if kind in b"#":
        return int(line == b"t")
    return [] if kind in _WITH_ITEMS and int(line) == 0 else None
