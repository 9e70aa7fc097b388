"""An HTTP connection to one member, with a deadline for every step."""

from __future__ import annotations

import contextlib
import json
import socket
import ssl
from dataclasses import dataclass
from time import monotonic
from typing import Any

import h11

from rdzv_core.kit.dialling import LARGEST_ANSWER, dial, send

from .cluster import host_and_port
from .errors import Broken, broken_by, reject_grpc

_PIECE = 65536
_NEEDS_LEADER = ("Grpc-Metadata-Hasleader", "true")  # a member that is cut off then refuses calls, and ends watches


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """A member's answer. ``json`` is None if the body is not JSON."""

    status: int
    json: Any
    body: bytes


class Connection:
    """A connection to one member, for one thread at a time. Connects when made.

    Args:
        member: The member's index in the cluster.
        address: Host and port.
        context: The TLS settings; None for no TLS.
        deadline: For connecting, by ``time.monotonic``.

    Raises:
        Broken: The member was not reached.
    """

    def __init__(self, member: int, address: tuple[str, int], context: ssl.SSLContext | None, deadline: float) -> None:
        self.member = member
        host, port = address
        self._tls = context is not None
        self._host = host_and_port(address)
        self._http = h11.Connection(h11.CLIENT)
        try:
            plain = dial(host, port, _left(deadline))
        except OSError as error:
            raise broken_by(error, sent=False, tls=False) from error
        try:
            plain.settimeout(_left(deadline))
            self.socket: socket.socket = plain if context is None else context.wrap_socket(plain, server_hostname=host)
        except OSError as error:
            plain.close()
            raise broken_by(error, sent=False, tls=self._tls) from error

    def ask(self, path: str, body: bytes, token: str | None, deadline: float) -> Answer:
        """Send a request and read the whole answer.

        Raises:
            Broken: There was no answer, or only a part.
        """
        return self.read_answer(self.post(path, body, token, deadline), deadline)

    def post(self, path: str, body: bytes, token: str | None, deadline: float) -> int:
        """Send a request, GET if it has no body, and read the head of the answer.

        Returns:
            The HTTP status. :meth:`read_answer` or :meth:`read` read the body.

        Raises:
            Broken: There was no answer.
        """
        self._http = h11.Connection(h11.CLIENT)
        headers = [("Host", self._host), ("Content-Length", str(len(body))), _NEEDS_LEADER]
        if token is not None:
            headers.append(("Authorization", token))
        head = h11.Request(method="POST" if body else "GET", target=path, headers=headers)
        events = (head, h11.Data(data=body), h11.EndOfMessage())
        request = b"".join(self._http.send(event) or b"" for event in events)
        try:
            send(self.socket, request, deadline)
            while not isinstance(event := self._next_event(deadline), h11.Response):
                _check(deadline)  # HTTP allows preliminary answers
        except OSError as error:
            raise broken_by(error, sent=True, tls=self._tls) from error
        return event.status_code

    def read_answer(self, status: int, deadline: float) -> Answer:
        """Read the whole body of an answer.

        Raises:
            Broken: A part is missing.
        """
        body = bytearray()
        try:
            while piece := self.read(deadline):
                body += piece
                _check(deadline)
                if len(body) > LARGEST_ANSWER:
                    raise Broken(f"its answer is too large (more than {LARGEST_ANSWER} bytes)", sent=True)
        except OSError as error:
            raise broken_by(error, sent=True, tls=self._tls) from error
        try:
            answer = json.loads(body)
        except (ValueError, RecursionError):
            answer = None
        return Answer(status=status, json=answer, body=bytes(body))

    def read(self, deadline: float) -> bytes:
        """Read the next piece of the body; empty at its end.

        Raises:
            TimeoutError: Nothing came. A later call goes on where this one stopped.
            OSError: The connection is lost.
        """
        event = self._next_event(deadline)
        return bytes(event.data) if isinstance(event, h11.Data) else b""

    def _next_event(self, deadline: float) -> object:
        late = False  # after the deadline it takes what has arrived, but only once
        try:
            while (event := self._http.next_event()) is h11.NEED_DATA:
                if late:
                    raise TimeoutError
                self.socket.settimeout(_left(deadline))
                piece = self.socket.recv(_PIECE)
                reject_grpc(piece)
                self._http.receive_data(piece)
                late = monotonic() > deadline
        except h11.RemoteProtocolError as error:
            if self._http.trailing_data[1]:
                raise ConnectionResetError("it closed the connection before the end of its answer") from error
            raise ConnectionError("its answer is not valid HTTP") from error
        return event

    def is_quiet(self) -> bool:
        """Whether it can take another request: the member has neither closed it nor sent anything unasked."""
        if self._http.their_state is not h11.DONE:
            return False
        try:
            self.socket.settimeout(0)
            self.socket.recv(1)
        except (BlockingIOError, ssl.SSLWantReadError):
            return True
        except OSError:
            pass
        return False

    def shut(self) -> None:
        """Wake the thread that reads from it. That thread then closes the socket."""
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self.socket, socket.SHUT_RDWR)

    def close(self) -> None:
        """Close it."""
        with contextlib.suppress(OSError):
            self.socket.close()


def _check(deadline: float) -> None:
    """Stop a server that sends all the time."""
    if monotonic() > deadline:
        raise TimeoutError


def _left(deadline: float) -> float:
    return max(deadline - monotonic(), 0.001)
