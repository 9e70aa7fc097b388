"""One HTTP connection.

The connection stays open if an answer is late, and the next caller reads that answer first. The answer to a watch stays
open, and brings one line for each change.
"""

from __future__ import annotations

import math
import re
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from time import monotonic
from typing import NamedTuple

from rdzv_core.endpoint import Address
from rdzv_core.kit.http.response import Response
from rdzv_core.kit.patience import Patience
from rdzv_core.kit.stream import Stream

_PATH = re.compile(r"[!-~]+")  # printable ASCII, without spaces
_BURST = 256  # the most pieces that one read of a watch takes, so that it returns even if the data never stops


class Head(NamedTuple):
    """The status of an answer, and its headers by their names in lower case."""

    status: int
    """The status code, such as 200."""
    headers: dict[bytes, bytes]
    """The value of each header."""


class Connection:
    """Connects when it is made, as a ``Stream`` does. For one thread at a time, except ``interrupt()``.

    With ``patience``, a request to a slow server may last beyond its deadline.

    Attributes:
        is_late: A request timed out before its answer was complete. See ``drop_late_answer()``.
        has_tls: Making it has cost the server a handshake.
        asked_at: When its last request was sent.
        heard_at: When the server last sent something, or ``asked_at`` if that is later.
        took: Seconds that the last answer took, or has taken so far. Before the first request, the time to connect.
    """

    def __init__(
        self,
        address: Address,
        tls: ssl.SSLContext | None,
        deadline: float,
        *,
        server_name: str | None = None,
        patience: Patience | None = None,
    ) -> None:
        self._host = str(address)
        self._response = Response()
        self._patience = patience
        self._request_size = 0
        self.asked_at = -math.inf
        self.is_late = False
        self.has_tls = tls is not None

        began = monotonic()
        connect_timeout = math.inf if patience is None else patience.timeout
        self._stream = Stream(address, tls, deadline, server_name=server_name, connect_timeout=connect_timeout)
        self.heard_at = monotonic()
        self.took = self.heard_at - began

    def request(self, method: str, path: str, headers: Mapping[str, str], body: bytes, deadline: float) -> Head:
        """Send a request, and return when the head of its answer has arrived. Read the body next."""
        is_well_formed = _PATH.fullmatch(path) and _are_printable(headers)
        if not is_well_formed:  # a line end, for example, would begin another header
            raise ConnectionError("the path or a header of the request has characters that HTTP does not allow")
        fields = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
        head = f"{method} {path} HTTP/1.1\r\nHost: {self._host}\r\nContent-Length: {len(body)}\r\n{fields}\r\n"

        self._response.expect()
        self.asked_at = self.heard_at = monotonic()
        self._request_size = len(body)
        self._stream.write(head.encode() + body, self._extend(deadline))

        while not self._response.status:  # it is 0 until the head is complete
            self._read(self._extend(deadline))
        return Head(self._response.status, self._response.headers)

    def read_body(self, deadline: float) -> bytes:
        """Return the whole body of the answer."""
        while not self._response.is_complete:
            self._read(self._extend(deadline))
        self.took = monotonic() - self.asked_at

        # An answer that came in time may lower the expected delay, but must not raise it. With a longer delay the
        # client would wait longer for this server, although another server may be faster.
        patience = self._patience
        if patience is not None:
            patience.note_answer(min(self.took, patience.delay))
        return self._response.take_body()

    def drop_late_answer(self, deadline: float) -> bool:
        """Read and discard the rest of the answer to a request that has timed out.

        Return whether the connection can take a request again. After False, ``is_late`` says why. If it is set, the
        answer is overdue even by the client's own time limits (``Patience``). If it is not, the connection is broken or
        closed.

        Raises:
            TimeoutError: The answer may still come after the deadline.
        """
        patience = self._patience
        if patience is None:  # without patience, nobody waits for late answers
            return False

        def give_up_at() -> float:  # a function, because each piece that arrives puts this time off
            return patience.late_answer_due(self.asked_at, self._silent_at(patience))

        # If this call comes only after the time to give up, the answer may have waited in the socket for long. The
        # time since the request then says nothing about the server's delay.
        can_measure_delay = monotonic() < give_up_at()
        try:
            while not self._response.is_complete:
                now = monotonic()
                callers_deadline = max(deadline, patience.end)
                wait_until = min(give_up_at(), callers_deadline)
                self._read(max(now, wait_until))  # even without time left, take what has arrived
        except OSError:
            has_timed_out = self.is_late  # _read() has just set it; after any other error it is false
            if has_timed_out and monotonic() < give_up_at():
                raise  # this caller is out of time, but the next one may still get the answer
            return False

        if can_measure_delay:
            self.took = monotonic() - self.asked_at
        patience.note_answer(self.took)
        return self.is_reusable()

    def drop_arrived_answer(self) -> bool:
        """Discard what has arrived of the answer to a request that has timed out, without waiting for more.

        Return whether the connection can take a request again. If more of the answer may still come, ``is_late`` stays
        set.
        """
        try:
            while not self._response.is_complete:
                self._read(monotonic())  # the deadline is now, so this does not wait
        except OSError:
            return False
        if self._patience is not None:
            self._patience.note_answer(self.took)
        return self.is_reusable()

    def read_lines(self, deadline: float, is_whole: Callable[[bytearray], bool] | None = None) -> list[bytearray]:
        """Return the next lines of a body that stays open; none if the deadline comes first.

        Args:
            deadline: Until when to wait for a line.
            is_whole: Says whether a text without a line end is a complete line. Some servers send no line ends.

        Raises:
            ConnectionError: The body has ended.
        """
        response = self._response
        while True:
            lines = response.take_lines(is_whole)
            if lines:
                return lines
            if response.is_complete:
                raise ConnectionResetError("the answer has ended")
            try:
                response.feed(self._stream.read(deadline))
            except TimeoutError as error:
                if _has_tcp_given_up(error):
                    raise
                return []  # only the deadline has passed, and the watch stays open
            self._read_what_has_arrived()

    def is_reusable(self) -> bool:
        """Return whether it can take a request: no answer is unread, and the server has not closed it."""
        return self._response.keeps_connection and self._stream.is_quiet()

    def interrupt(self) -> None:
        """End the connection, from any thread. The thread that reads wakes up, and must still close it."""
        self._stream.interrupt()

    def close(self) -> None:
        """Close the connection."""
        self._stream.close()

    def _extend(self, deadline: float) -> float:
        """Return until when to wait for the current answer: the caller's deadline, or later for a slow server."""
        patience = self._patience
        if patience is None:
            return deadline
        return patience.answer_due(deadline, self.asked_at, self._silent_at(patience))

    def _silent_at(self, patience: Patience) -> float:
        return patience.silent_at(self.heard_at, self._request_size)

    def _read(self, deadline: float) -> None:
        """Read the next piece of the answer."""
        self.is_late = False
        try:
            self._response.feed(self._stream.read(deadline))
        except TimeoutError as error:
            self.is_late = not _has_tcp_given_up(error)
            self.took = monotonic() - self.asked_at
            raise
        self.heard_at = monotonic()

    def _read_what_has_arrived(self) -> None:
        """Read more pieces of a watch without waiting, so that the caller gets their lines together."""
        with suppress(TimeoutError):
            for _ in range(_BURST):
                if self._response.is_complete:
                    return
                piece = self._stream.read(monotonic())
                if not piece:  # the server has closed: a later read reports that, after the lines that came before
                    return
                self._response.feed(piece)


def _are_printable(headers: Mapping[str, str]) -> bool:
    return all(map(str.isprintable, headers.values()))


def _has_tcp_given_up(error: TimeoutError) -> bool:
    """Return whether the timeout is the kernel's, so that the connection is dead. Our own have no error number."""
    return bool(error.errno)
