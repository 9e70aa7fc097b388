"""Reads the HTTP responses of one connection, from pieces of any size. Uses no socket."""

from __future__ import annotations

from collections.abc import Callable

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from rdzv_core.kit.dialling import LARGEST_ANSWER

_LARGEST_HEAD = 65536
_LENGTH_HEADERS = {b"content-length", b"transfer-encoding"}


class NotHttpError(ConnectionError):
    """The server speaks another protocol.

    Attributes:
        piece: What it has sent last.
    """

    def __init__(self, piece: bytes) -> None:
        super().__init__("its answer is not HTTP")
        self.piece = piece


class Response:
    """What has arrived of the latest response. The parser calls the methods that begin with ``on``.

    Attributes:
        status: 0 until the head is complete.
        headers: By their names in small letters.
        keeps_connection: The connection may take another request.
    """

    def __init__(self) -> None:
        self.headers: dict[bytes, bytes] = {}
        self._pieces: list[bytes] = []
        self._line = bytearray()
        self.on_body = self._pieces.append  # the parser keeps this, so the list must never be replaced
        self._parser = HttpResponseParser(self)
        self.expect()
        self.keeps_connection = True  # a new connection can take its first request

    def expect(self) -> None:
        """Begin with the next response."""
        self.status = 0
        self._pieces.clear()
        self._line.clear()
        self.is_complete = False
        self.keeps_connection = False
        self._size = 0  # of what has arrived since the last complete line was taken

    def feed(self, piece: bytes) -> None:
        """Parse the next piece. An empty piece means that the server has closed the connection.

        Raises:
            ConnectionError: The response is cut off, is too large, or is not HTTP.
        """
        if not piece:
            # If no header gives the length of a body, the server marks its end by closing. Else closing cuts it off.
            has_length = any(name in self.headers for name in _LENGTH_HEADERS)
            is_head_missing = not self.status
            if is_head_missing or has_length:
                raise ConnectionResetError("it closed the connection")
            self.is_complete = True

        try:
            self._parser.feed_data(piece)
        except (HttpParserError, HttpParserUpgrade) as error:
            raise NotHttpError(piece) from error

        self._size += len(piece)
        is_head_complete = bool(self.status)
        limit = LARGEST_ANSWER if is_head_complete else _LARGEST_HEAD
        if self._size > limit:
            raise ConnectionError(f"its answer is too large (more than {limit} bytes)")

    def take_body(self) -> bytes:
        """Remove the body, and return it."""
        body = b"".join(self._pieces)
        self._pieces.clear()
        return body

    def take_lines(self, is_whole: Callable[[bytearray], bool] | None = None) -> list[bytearray]:
        """Remove the complete lines from the body, and return them.

        Args:
            is_whole: Says whether a text without a line end is a complete line. Some servers send no line ends.
        """
        lines: list[bytearray] = []
        for piece in self._pieces:
            self._line += piece
            if b"\n" in piece:
                lines += self._line.split(b"\n")
                self._line = lines.pop()  # the beginning of the next line
            if is_whole and is_whole(self._line):
                lines.append(self._line)
                self._line = bytearray()
        self._pieces.clear()

        if lines:  # a body that is read by lines may never end, so the size limit starts anew after each line
            self._size = len(self._line)
        return lines

    def on_message_begin(self) -> None:
        """Forget a preliminary answer, and refuse a second final one."""
        if self.status:
            raise ConnectionError("two answers to one request")
        self.headers = {}

    def on_header(self, name: bytes, value: bytes) -> None:
        """Keep a header."""
        self.headers[name.lower()] = value.strip()

    def on_headers_complete(self) -> None:
        """Keep the status, unless it is preliminary."""
        status = self._parser.get_status_code()
        if status >= 200:
            self.status = status

    def on_message_complete(self) -> None:
        """Mark the response as complete, unless only a preliminary one has ended."""
        self.is_complete = bool(self.status)
        self.keeps_connection = self.is_complete and self._parser.should_keep_alive()
