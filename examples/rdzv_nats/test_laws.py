"""The conformance tests, on a real server and through a proxy that fails on demand. Install the package first.

The *back door* reads and writes the store without the backend. The *register* is the one value of a run that all nodes
share.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import nats
import pytest
from nats.js import JetStreamContext
from nats.js.errors import NotFoundError
from rdzv_testing.conformance import CoordinationConformance, Power
from rdzv_testing.proxy import FaultProxy, ProxyBackDoor

from rdzv_core.endpoint import parse_endpoint
from rdzv_core.kit.servers import ProgramServer


class NatsServer(ProgramServer):
    """A NATS server that ends with this process."""

    kind = "nats"

    def __init__(self, *arguments: str) -> None:
        super().__init__(binary=Path(sys.executable).with_name("nats-server"))
        self.arguments = arguments

    @property
    def endpoint(self) -> str:
        return f"{self.host}:{self.port}"

    def program_arguments(self, folder: Path) -> list[str]:
        return ["--addr", self.host, "--port", str(self.port), "--store_dir", str(folder), *self.arguments]

    def is_program_ready(self, said: str) -> bool:
        return "Server is ready" in said


class NatsBackDoor(ProxyBackDoor):
    """Reads and writes the stream with nats-py."""

    write = b"Nats-Expected-Last-Subject-Sequence"  # by this header, the proxy recognizes a write

    def __init__(self, server: NatsServer, proxy: FaultProxy, backends: list[Any]) -> None:
        self.server = server
        self.proxy = proxy
        self.backends = backends
        self.saved: list[Any] = []

    def do(self, work: Callable[[JetStreamContext], Awaitable[Any]]) -> Any:
        """Run ``work`` on a new connection that does not lead through the proxy."""

        async def connected() -> Any:
            async with await nats.connect(self.server.endpoint) as client:
                return await work(client.jetstream())

        return asyncio.run(connected())

    def subject(self, run_id: str) -> str:
        return f"rdzv.x{run_id.encode().hex()}"

    def read_register(self, run_id: str) -> bytes | None:
        try:
            message = self.do(lambda js: js.get_last_msg("rdzv", f"{self.subject(run_id)}.run.register"))
        except NotFoundError:
            return None
        if not message.data:  # the server writes an empty message after an expiry
            return None
        return msgspec.msgpack.decode(message.data)["state"]

    def write_register(self, run_id: str, state: bytes) -> None:
        message = msgspec.msgpack.encode({"state": state, "token": "of-a-stranger", "ttl": 60})
        self.do(lambda js: js.publish(f"{self.subject(run_id)}.run.register", message))

    def wipe(self, run_id: str) -> None:
        self.do(lambda js: js.purge_stream("rdzv", subject=f"{self.subject(run_id)}.>"))

    def snapshot(self) -> None:
        async def read(js: JetStreamContext) -> list[Any]:
            subjects = (await js.stream_info("rdzv", subjects_filter=">")).state.subjects or {}
            messages = []
            for subject in subjects:
                with suppress(NotFoundError):  # it has expired since the listing
                    messages.append(await js.get_last_msg("rdzv", subject))
            return messages

        self.saved = sorted(self.do(read), key=lambda message: message.seq)

    def roll_back(self) -> None:
        """The new stream counts its messages from 1 again."""

        async def write(js: JetStreamContext) -> None:
            config = (await js.stream_info("rdzv")).config
            await js.delete_stream("rdzv")
            await js.add_stream(config)
            for message in self.saved:
                await js.publish(message.subject, message.data or b"")

        self.do(write)

    def let_calls_take(self, seconds: float) -> None:
        for backend in self.backends:
            backend.request_timeout = seconds

    def lose_next_answer(self) -> None:
        self.let_calls_take(10.0)  # nats-py waits for an answer also when the connection has broken
        super().lose_next_answer()


class TestNats(CoordinationConformance):
    powers = frozenset(Power)
    forks = True
    connections = 1
    ttl = 1.0  # JetStream counts whole seconds
    late_notice = 3.0
    reconnect = 4.0  # two pings without an answer end a connection

    @pytest.fixture
    def proxy(self, server):
        with FaultProxy(server.host, server.port) as proxy:
            yield proxy

    @pytest.fixture
    def backends(self):
        return []

    @pytest.fixture
    def back_door(self, server, proxy, backends):
        return NatsBackDoor(server, proxy, backends)

    @pytest.fixture
    def endpoint(self, proxy):
        return proxy.endpoint

    @pytest.fixture
    def make_backend(self, endpoint, backends):
        from rdzv_nats import NatsBackend

        def make(run_id):
            backend = NatsBackend(parse_endpoint(endpoint, default_port=4222), run_id)
            backend.request_timeout = NatsBackDoor.patient
            backends.append(backend)  # so that the back door can change its timeout
            return backend

        return make


@pytest.fixture(scope="module")
def server() -> Iterator[NatsServer]:
    with NatsServer("--jetstream") as server:
        yield server
