"""A program has called ``socket.setdefaulttimeout()``. Sockets that are not ours keep their mode."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from datetime import timedelta

import pytest

from rdzv_core.kit.tcp_store import borrow_socket, listen, serve_tcp_store


@pytest.fixture
def owned() -> Iterator[socket.socket]:
    """A blocking socket from before the default timeout."""
    with listen("127.0.0.1", 0) as listener:
        socket.setdefaulttimeout(600)
        yield listener
        socket.setdefaulttimeout(None)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_socket_keeps_its_mode_while_it_is_borrowed(owned, is_blocking):
    owned.setblocking(is_blocking)
    with borrow_socket(owned.fileno()) as borrowed:
        assert borrowed.getsockname() == owned.getsockname()
        assert os.get_blocking(owned.fileno()) == is_blocking
    assert os.get_blocking(owned.fileno()) == is_blocking


@pytest.mark.needs_torch
def test_tcp_store_check_leaves_other_sockets_blocking(owned):
    from rdzv_launcher.private_torch.assumptions import _check_tcp_store

    assert _check_tcp_store()
    assert os.get_blocking(owned.fileno())


@pytest.mark.needs_torch
def test_the_sockets_of_a_store_stay_blocking(owned):
    import torch
    from rdzv_c10d.client_socket import create_with_socket

    has_only_libuv = torch.__version__ >= "2.16"  # libuv makes its listener non-blocking itself
    listener = listen("127.0.0.1", 0)
    descriptor, patience = listener.fileno(), timedelta(seconds=60)
    store = serve_tcp_store("127.0.0.1", listener, timeout=patience, use_libuv=has_only_libuv)
    _client, found = create_with_socket(lambda: type(store)("127.0.0.1", store.port, timeout=patience))
    assert os.get_blocking(descriptor) != has_only_libuv
    assert os.get_blocking(found._descriptor)
