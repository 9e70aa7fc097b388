"""An HTTP server on loopback, in threads of the test's process."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Self


class Exchange(BaseHTTPRequestHandler):
    """A request whose head has arrived. Its body is not read yet."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: HttpServer

    def handle_expect_100(self) -> bool:
        return True  # read_body() answers

    def read_body(self) -> bytes:
        if "Expect" in self.headers:
            super().handle_expect_100()

        size = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(size)
        if len(body) < size:
            raise ConnectionError("The client has left.")
        return body

    def answer(self, status: int, body: bytes = b"", headers: Iterable[tuple[str, str]] = ()) -> None:
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        if self.command != "HEAD":
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def _serve(self) -> None:
        self.server.serve(self)

    do_DELETE = do_GET = do_HEAD = do_POST = do_PUT = _serve


class HttpServer(ThreadingHTTPServer):
    """Within ``with``, it passes each request to ``serve``."""

    request_queue_size = 1024

    def __init__(self, serve: Callable[[Exchange], None]) -> None:
        super().__init__(("127.0.0.1", 0), Exchange)
        self.serve = serve
        self.host, self.port = self.socket.getsockname()

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def handle_error(self, request: object, client_address: object) -> None:
        if not isinstance(sys.exception(), ConnectionError):  # a client may leave at any time
            super().handle_error(request, client_address)
