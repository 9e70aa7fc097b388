"""The HTTP server whose slow answers some kinds wait for."""

from __future__ import annotations

import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler


class Server(BaseHTTPRequestHandler):
    """What the programs send their requests to."""

    def do_GET(self) -> None:
        what, _, seconds = self.path[1:].partition("/")
        if what == "after":
            time.sleep(float(seconds))

        self.send_response(503 if what == "unavailable" else 200)
        self.end_headers()

        if what == "download":
            for _ in range(5 * int(seconds)):
                self.wfile.write(bytes(16 * 1024))
                time.sleep(0.2)

    def do_POST(self) -> None:
        """Read a megabyte in each second."""
        for _ in range(int(self.headers["Content-Length"]) // 2**18):
            self.rfile.read(2**18)
            time.sleep(0.25)
        self.do_GET()

    def handle(self) -> None:
        with suppress(ConnectionError):  # a restart has ended the worker
            super().handle()

    def log_message(self, *_: object) -> None:
        pass
