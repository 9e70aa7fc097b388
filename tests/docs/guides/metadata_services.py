"""Mocks of the metadata services of three clouds, as far as they announce the end of a spot instance."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

OWN_NAME = "train_1"
TOKEN = "AQAEAFTNrA4eEGx0AQgJ1arIq_Cc-t4tWt3fB0Hd8RKhXlKc5ccvhQ=="

NOTICE_PATHS = {
    "/latest/meta-data/spot/instance-action": ("X-aws-ec2-metadata-token", TOKEN),
    "/computeMetadata/v1/instance/preempted": ("Metadata-Flavor", "Google"),
    "/metadata/scheduledevents?api-version=2020-07-01": ("Metadata", "true"),
}
"""Each path that announces a preemption, with the header that its cloud demands."""


def azure_events(*events: tuple[str, list[str]]) -> str:
    """Return Azure's answer for these events. Each is a type, and the machines that it concerns."""
    listed = [{"EventStatus": "Scheduled", "EventType": kind, "Resources": machines} for kind, machines in events]
    return json.dumps({"DocumentIncarnation": 1, "Events": listed})


class MetadataService(HTTPServer):
    """Listens on loopback. ``answer`` is the status and the text for a correct request for a notice."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.endpoint = f"127.0.0.1:{self.server_port}"
        self.answer = (404, "")
        self.answer_count = 0


class _Handler(BaseHTTPRequestHandler):
    server: MetadataService

    def do_PUT(self) -> None:
        is_correct = self.path == "/latest/api/token" and "X-aws-ec2-metadata-token-ttl-seconds" in self.headers
        if is_correct:
            self._send(200, TOKEN)
        else:
            self._send(400, "")

    def do_GET(self) -> None:
        asks_for_name = self.path == "/metadata/instance/compute/name?api-version=2021-02-01&format=text"
        if asks_for_name and self.headers["Metadata"] == "true":
            self._send(200, OWN_NAME)
        elif self._asks_for_notice():
            self.server.answer_count += 1
            self._send(*self.server.answer)
        else:
            self._send(401, "")

    def _asks_for_notice(self) -> bool:
        if self.path not in NOTICE_PATHS:
            return False
        header, value = NOTICE_PATHS[self.path]
        return self.headers[header] == value

    def _send(self, status: int, text: str) -> None:
        self.send_response(status)
        self.end_headers()
        self.wfile.write(text.encode())


@contextmanager
def metadata_service() -> Iterator[MetadataService]:
    with MetadataService() as service:
        thread = Thread(target=service.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield service
        finally:
            service.shutdown()
            thread.join()
