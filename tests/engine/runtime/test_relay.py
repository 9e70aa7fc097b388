"""What a program sees of its store through the relay."""

from __future__ import annotations

import socket
from contextlib import closing

import pytest

from rdzv_engine.runtime.relay import Relay
from tests.engine.runtime.handlers import SOON
from tests.shortages import no_threads


@pytest.mark.parametrize("who", ["client", "store"])
def test_one_end_gets_the_last_data_of_the_other_and_sees_it_close(who: str):
    listener = socket.create_server(("127.0.0.1", 0))
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        closing(Relay(listener, server.getsockname())),
        socket.create_connection(listener.getsockname()) as client,
        server.accept()[0] as store,
    ):
        ends, stays = (client, store) if who == "client" else (store, client)
        ends.sendall(b"!")
        ends.close()

        stays.settimeout(SOON)
        assert [stays.recv(1), stays.recv(1)] == [b"!", b""]


def test_relay_serves_the_next_client_after_one_that_got_no_thread():
    listener = socket.create_server(("127.0.0.1", 0))
    with socket.create_server(("127.0.0.1", 0)) as server, closing(Relay(listener, server.getsockname())):
        with no_threads("rdzv-relay"), socket.create_connection(listener.getsockname(), SOON) as refused:
            assert refused.recv(1) == b""

        server.settimeout(SOON)
        with socket.create_connection(listener.getsockname(), SOON) as client, server.accept()[0] as store:
            store.sendall(b"!")
            assert client.recv(1) == b"!"
