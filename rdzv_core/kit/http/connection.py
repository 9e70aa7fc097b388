"""One HTTP connection."""

from __future__ import annotations

import re
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from time import monotonic
from typing import NamedTuple

from rdzv_core.endpoint import Address
from rdzv_core.kit.http.response import Response
from rdzv_core.kit.stream import Stream

_PATH = re.compile(r"[!-~]+")
_BURST = 256  # pieces that one read of a watch takes at most


class Head(NamedTuple):
    """The status of an answer, and its headers by their names in lower case."""

    status: int
    headers: dict[bytes, bytes]


class Connection:
    """Connects when it is made, as a ``Stream`` does. For one thread at a time, except ``interrupt()``."""

    def __init__(
        self, address: Address, tls: ssl.SSLContext | None, deadline: float, *, server_name: str | None = None
    ) -> None:
        self._host = str(address)
        self._response = Response()
        self._stream = Stream(address, tls, deadline, server_name=server_name)

    def request(self, method: str, path: str, headers: Mapping[str, str], body: bytes, deadline: float) -> Head:
        """Send a request, and return when the head of its answer has arrived. Read the body next."""
        if not _PATH.fullmatch(path) or not all(map(str.isprintable, headers.values())):
            raise ConnectionError("the path or a header of the request has characters that HTTP does not allow")
        fields = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
        head = f"{method} {path} HTTP/1.1\r\nHost: {self._host}\r\nContent-Length: {len(body)}\r\n{fields}\r\n"
        self._response.expect()
        self._stream.write(head.encode() + body, deadline)
        while not self._response.status:
            self._response.feed(self._stream.read(deadline))
        return Head(self._response.status, self._response.headers)

    def read_body(self, deadline: float) -> bytes:
        """Return the whole body of the answer."""
        while not self._response.is_complete:
            self._response.feed(self._stream.read(deadline))
        return self._response.take_body()

    def read_lines(self, deadline: float, is_whole: Callable[[bytearray], bool] | None = None) -> list[bytearray]:
        """Return the next lines of a body that stays open; none if the deadline comes first.

        Args:
            deadline: Until when to wait for a line.
            is_whole: For servers that end a line with its chunk: says whether a text without a line end is complete.

        Raises:
            ConnectionError: The body has ended.
        """
        response = self._response
        while not (lines := response.take_lines(is_whole)):
            if response.is_complete:
                raise ConnectionResetError("the answer has ended")
            try:
                response.feed(self._stream.read(deadline))
            except TimeoutError as error:
                if error.errno:  # not our deadline: TCP has given up
                    raise
                break
            self._read_what_has_arrived()
        return lines

    def is_reusable(self) -> bool:
        """Return whether it can take a request: no answer is unread, and the server has not closed it."""
        return self._response.keeps_connection and self._stream.is_quiet()

    def interrupt(self) -> None:
        """End the connection, from any thread. The thread that reads wakes up, and must still close it."""
        self._stream.interrupt()

    def close(self) -> None:
        """Close the connection."""
        self._stream.close()

    def _read_what_has_arrived(self) -> None:
        with suppress(TimeoutError):
            for _ in range(_BURST):
                if self._response.is_complete or not (piece := self._stream.read(monotonic())):
                    return
                self._response.feed(piece)
