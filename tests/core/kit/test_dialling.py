"""The way to a server, over dead addresses and slow resolvers: in time, and with time left for the answer."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from rdzv_etcd import EtcdServer, EtcdV3RendezvousBackend
from rdzv_redis import RedisRendezvousBackend, RedisServer

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.dialling import dial, send

LONG = 60.0


@pytest.fixture
def resolve(monkeypatch: pytest.MonkeyPatch) -> Callable[[Callable[[], list[Any]]], None]:
    """Let something else look names up; addresses stay what they are."""
    real = socket.getaddrinfo

    def install(look_up: Callable[[], list[Any]]) -> None:
        def getaddrinfo(host: str, *rest: Any, flags: int = 0, **more: Any) -> list[Any]:
            # A thread of an earlier test may still be looking for its store, and must not get these addresses.
            if flags & socket.AI_NUMERICHOST or not str(host).endswith(".example"):
                return real(host, *rest, flags=flags, **more)
            return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", address) for address in look_up()]

        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)

    return install


@pytest.fixture
def slow_resolver(resolve: Callable[[Callable[[], list[Any]]], None]) -> Iterator[None]:
    may_go_on = threading.Event()

    def wait() -> list[Any]:
        may_go_on.wait(LONG)
        return []

    resolve(wait)
    yield
    may_go_on.set()


@pytest.fixture
def black_hole() -> Iterator[tuple[str, int]]:
    """An address that takes no connection and says nothing."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener, contextlib.ExitStack() as stack:
        for _ in range(4):  # they fill the room of those who wait to be taken in
            client = stack.enter_context(socket.socket())
            client.setblocking(False)
            client.connect_ex(listener.getsockname())
        yield listener.getsockname()


@pytest.fixture
def listener() -> Iterator[tuple[str, int]]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()


def test_dial_skips_an_unsupported_address_family(monkeypatch, listener):
    found = [(family, socket.SOCK_STREAM, 6, "", listener) for family in (200, socket.AF_INET)]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    with dial("two.example", 7, 3.0) as connection:
        assert connection.getpeername() == listener


def test_dial_tries_the_next_address_after_a_dead_one(resolve, black_hole, listener):
    closed = ("127.0.0.1", 1)
    resolve(lambda: [black_hole, closed, listener])
    with dial("three.example", 7, 3.0) as connection:
        assert connection.getpeername() == listener
        assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


@pytest.mark.parametrize("dead", [1, 3])
def test_dial_shares_one_timeout_among_dead_addresses(monkeypatch, resolve, black_hole, dead):
    timeouts = []
    real_connect = socket.socket.connect

    def connect(connection, address):
        if address == black_hole:
            timeouts.append(connection.gettimeout())
        real_connect(connection, address)

    monkeypatch.setattr(socket.socket, "connect", connect)
    resolve(lambda: [black_hole] * dead)

    began = time.monotonic()
    with pytest.raises(TimeoutError):
        dial("dead.example", 7, 0.4)

    assert time.monotonic() - began >= 0.4
    assert sum(timeouts) <= 0.4  # the elapsed time has no upper bound on a busy machine


def test_a_name_without_an_address_is_an_error(resolve):
    resolve(list)
    with pytest.raises(OSError, match=r"The name 'empty\.example' has no address"):
        dial("empty.example", 7, 1.0)


def test_an_unknown_name_is_an_error(resolve):
    def unknown() -> list[Any]:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    resolve(unknown)
    with pytest.raises(socket.gaierror, match="Name or service not known"):
        dial("unknown.example", 7, 1.0)


@pytest.mark.usefixtures("slow_resolver")
def test_dial_times_out_on_slow_dns():
    said = r"The name 'slow\.example' was not resolved within 0\.3 s: is DNS slow or down\?"
    with pytest.raises(OSError, match=said):
        dial("slow.example", 7, 0.3)


@pytest.fixture(params=["redis", "etcd"])
def server(request: pytest.FixtureRequest) -> Iterator[Any]:
    with {"redis": RedisServer, "etcd": EtcdServer}[request.param]() as server:
        yield server


@pytest.fixture
def connect(server: Any) -> Iterator[Callable[..., Any]]:
    kind: Any = RedisRendezvousBackend if server.kind == "redis" else EtcdV3RendezvousBackend
    with contextlib.ExitStack() as stack:

        def connect(seconds: float) -> Any:
            backend = kind.connect(f"some.example:{server.port}", "run", {"read_timeout": seconds})
            stack.callback(backend.close)
            return backend

        yield connect


@pytest.mark.slow
def test_backend_call_succeeds_although_the_first_address_is_dead(resolve, black_hole, server, connect):
    resolve(lambda: [black_hole, (server.host, server.port)])
    assert connect(6.0).get_state() is None


def test_backend_error_mentions_slow_dns(connect, slow_resolver):
    with pytest.raises(RendezvousConnectionError, match="DNS has not answered yet"):
        connect(0.3).get_state()


def test_send_times_out_although_the_server_keeps_reading_slowly() -> None:
    ours, theirs = socket.socketpair()

    def take() -> None:
        while theirs.recv(1000):
            time.sleep(0.005)

    taker = threading.Thread(target=take)
    with theirs:
        with ours:
            taker.start()
            with pytest.raises(TimeoutError):
                send(ours, bytes(50_000_000), time.monotonic() + 0.2)
            theirs.shutdown(socket.SHUT_RDWR)
        taker.join()
