"""Serves ``/metrics`` to a Prometheus on another host.

Strangers may reach this address. So it shares no handler with the page.
"""

from __future__ import annotations

import re
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any

from rdzv_dashboard.metrics import CONTENT_TYPE, scrape
from rdzv_dashboard.store import Store

_ADDRESS = re.compile(r"(?P<host>[\w.-]*|\[[\w:.%]+\]):(?P<port>\d{1,5})", re.ASCII)
"""As in Prometheus, an empty host stands for all interfaces."""


@contextmanager
def exporting(store: Store, address: str) -> Iterator[str]:
    """Serve the metrics at ``HOST:PORT`` within the block, and yield their URL. With port 0 it takes a free one.

    Raises:
        ValueError: The address is wrong, or cannot be used.
    """
    found = _ADDRESS.fullmatch(address)
    if not found or int(found["port"]) > 65535:
        raise ValueError("--metrics-address must be HOST:PORT, such as 0.0.0.0:7399 or [::]:7399.")
    try:
        server = _Exporter(store, found["host"].strip("[]"), int(found["port"]))
    except OSError as error:
        raise ValueError(f"The metrics cannot use the address {address}: {error.strerror}.") from None

    with server:
        threading.Thread(target=server.serve_forever, name="rdzv-metrics", daemon=True).start()
        try:
            host, port, *_ = server.socket.getsockname()
            yield f"http://{found['host'] or host}:{port}/metrics"
        finally:
            server.shutdown()


class _Exporter(ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, store: Store, host: str, port: int) -> None:
        self.store = store
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, port), _Scrape)


class _Scrape(BaseHTTPRequestHandler):
    server: _Exporter
    timeout = 30.0
    """Seconds after which a silent client is given up."""

    def handle(self) -> None:
        """Serve one connection. A client that resets it, as a load balancer's probe does, is worth no traceback."""
        with suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        """Answer Prometheus."""
        status, text = self._page()
        self.send_response(status)
        self.send_header("Content-Type", f"{CONTENT_TYPE}; charset=utf-8")
        self.send_header("X-Content-Type-Options", "nosniff")
        self.end_headers()
        self.wfile.write(text.encode(errors="replace"))

    def _page(self) -> tuple[int, str]:
        if self.path.partition("?")[0] != "/metrics":
            return 404, "This address serves only /metrics.\n"
        return scrape(self.server.store)

    def log_message(self, *_: Any) -> None:
        """Say nothing: there is a request for each scrape."""
