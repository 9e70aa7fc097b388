"""A proxy before the server of a bucket. Unlike :class:`tests.s3.Link`, it knows where each request begins and ends."""

from __future__ import annotations

import re
import socket
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection
from urllib.parse import parse_qsl, unquote, urlsplit

from tests.http_server import Exchange, HttpServer
from tests.s3 import BucketServer

type Fault = Callable[[Gateway, Exchange], None]
"""It serves a request in place of :meth:`Gateway.pass_on`. The methods of a gateway below "faults" are examples."""


class Gateway(HttpServer):
    def __init__(self, server: BucketServer) -> None:
        super().__init__(self._serve)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**17)  # so that a large body cannot just arrive
        self.client_variables = server.client_variables
        self.kinds: list[str] = []
        """The kind of each request so far. See :func:`describe_kind`."""
        self.fault_count = 0

        self._server = server
        self._choose_fault: Callable[[str], Fault | None] = lambda _: None
        self._lock = threading.Lock()
        self._is_closed = threading.Event()

    def __exit__(self, *exception: object) -> None:
        self._is_closed.set()
        super().__exit__(*exception)

    def disturb_once(self, pattern: str, fault: Fault) -> None:
        """Let a fault meet the next request whose whole kind matches this regular expression."""
        self.fault_count = 0
        self._choose_fault = lambda kind: fault if not self.fault_count and re.fullmatch(pattern, kind) else None

    def disturb_each(self, pattern: str, fault: Fault) -> None:
        self._choose_fault = lambda kind: fault if re.fullmatch(pattern, kind) else None

    def pass_on(self, request: Exchange) -> None:
        """Until the server answers, this sends "102 Processing". So a busy server does not use up a short limit."""
        body = request.read_body()
        with ThreadPoolExecutor(1) as thread:
            asking = thread.submit(self._ask_server, request, body)
            while not wait([asking], timeout=0.1).done:
                request.send_response_only(HTTPStatus.PROCESSING)
                request.end_headers()
        request.answer(*asking.result())

    # --- faults

    def stall_before_body(self, request: Exchange) -> None:
        self._is_closed.wait()
        request.close_connection = True

    def stall_before_answer(self, request: Exchange) -> None:
        self.lose_answer(request)
        self._is_closed.wait()

    def lose_answer(self, request: Exchange) -> None:
        self._ask_server(request, request.read_body())
        request.close_connection = True

    def be_unavailable(self, request: Exchange) -> None:
        request.read_body()
        request.answer(HTTPStatus.SERVICE_UNAVAILABLE)

    def demand_md5(self, request: Exchange) -> None:
        """As MinIO did until 2024 for a deletion in bulk."""
        if "Content-MD5" in request.headers:
            self.pass_on(request)
        else:
            request.read_body()
            request.answer(HTTPStatus.BAD_REQUEST, b"<Error><Code>MissingContentMD5</Code></Error>")

    def _serve(self, request: Exchange) -> None:
        kind = describe_kind(request)
        with self._lock:
            self.kinds.append(kind)
            fault = self._choose_fault(kind)
            if fault:
                self.fault_count += 1
        (fault or Gateway.pass_on)(self, request)

    def _ask_server(self, request: Exchange, body: bytes) -> tuple[int, bytes, list[tuple[str, str]]]:
        with closing(HTTPConnection(self._server.host, self._server.port)) as connection:
            connection.request(request.command, request.path, body or None, dict(request.headers))
            answer = connection.getresponse()
            framing = () if request.command == "HEAD" else ("content-length", "transfer-encoding")
            headers = [(name, value) for name, value in answer.getheaders() if name.lower() not in framing]
            return answer.status, answer.read(), headers


def describe_kind(request: Exchange) -> str:
    """Return the method, the object's last name and the keys of the query, such as ``PUT weights partNumber uploadId``.

    Each number in the name becomes ``N``. Cloud Storage's ``uploadType`` keeps its value.
    """
    url = urlsplit(request.path)
    name = unquote(url.path).rpartition("/")[2]
    name = re.sub(r"^bucket-\w+", "bucket", name)
    name = re.sub(r"\d+", "N", name)
    query = dict(parse_qsl(url.query, keep_blank_values=True))
    keys = sorted(f"{key}={query[key]}" if key == "uploadType" else key for key in query)
    return " ".join([request.command, name, *keys])
