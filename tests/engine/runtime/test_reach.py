"""A rank 0 that cannot be reached, or cannot serve all members."""

from __future__ import annotations

import errno
import resource
import socket
from collections.abc import Iterator

import pytest
from msgspec.structs import replace
from rdzv_testing.suite import Waiting

from rdzv_core.endpoint import Address
from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit import interfaces
from rdzv_engine.machine.state.register import Bootstrap
from rdzv_engine.runtime import bootstrap, reach
from tests.engine.runtime.tcp_stores import HERE, assignment, tcp

REFUSED = ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")


@pytest.mark.needs_torch
def test_the_error_names_both_nodes_the_cause_and_the_remedy():
    with socket.socket() as closed:
        closed.bind((HERE, 0))
        port = closed.getsockname()[1]

        with pytest.raises(RendezvousConnectionError) as told:
            tcp(local_addr="127.0.0.2").connect(assignment(1, rank=1), Bootstrap(addr=HERE, port=port))

    text = told.value.message
    assert text.startswith(f"127.0.0.2 cannot reach rank 0 at 127.0.0.1:{port}: Connection refused")
    assert "bootstrap_ports" in text
    assert "--local-addr" in text
    assert len(text) < 400
    assert not told.value.permanent


@pytest.mark.parametrize(
    ("error", "other", "said"),
    [
        (TimeoutError(), "192.0.2.1", "a firewall drops"),
        (REFUSED, "192.0.2.1", "a firewall rejects"),
        (REFUSED, "127.0.1.1", "127.0.1.1 is the loopback address"),
        (REFUSED, "192.0.2.2", "--network=host"),
        (REFUSED, "localhost", "the name resolves to"),
        (OSError(errno.ENETUNREACH, "Network is unreachable"), "2001:db8::1", "IPv4 and the other IPv6"),
        (socket.gaierror(-2, "Name or service not known"), "node0", "DNS does not know"),
        (OSError(errno.EMFILE, "Too many open files"), "192.0.2.1", "ulimit"),
    ],
)
def test_explain_names_the_likely_cause_of_each_connection_error(error: OSError, other: str, said: str):
    assert said in " ".join(reach.explain(error, "192.0.2.2", other))


@pytest.fixture
def busy() -> Iterator[socket.socket]:
    """A listener whose backlog is full."""
    with socket.create_server((HERE, 0), backlog=0) as listener, socket.create_connection(listener.getsockname()):
        yield listener


def test_only_a_large_round_waits_for_a_rank_0_that_does_not_answer(busy: socket.socket, monkeypatch):
    monkeypatch.setattr(reach, "REACH_SECONDS", 0.05)
    store = Address(host=HERE, port=busy.getsockname()[1])
    large = Waiting(lambda: reach.ReachCheck(60).connect(HERE, store, 5000))
    with pytest.raises(RendezvousConnectionError, match="no answer"):
        reach.ReachCheck(600).connect(HERE, store, 2)
    busy.accept()[0].close()
    large.result(within=60).close()


def test_the_other_ip_version_is_taken_from_the_same_interface(monkeypatch):
    monkeypatch.setattr(interfaces, "_ipv4_interfaces", lambda: {"172.17.0.1": "docker0", "10.0.0.1": "eth0"})
    monkeypatch.setattr(interfaces, "_ipv6_interfaces", lambda: {"fd00::1": "eth0"})
    assert interfaces.address_of_other_version("fd00::1") == "10.0.0.1"
    assert interfaces.address_of_other_version("172.17.0.1") == "fd00::1"


@pytest.mark.needs_torch
def test_rank_0_keeps_its_other_address_until_that_fails_too(monkeypatch):
    monkeypatch.setattr(bootstrap, "address_of_other_version", lambda _: "127.0.0.2")
    stores, mixed, fine = tcp(), frozenset({4, 6}), frozenset()
    published = [stores.host(assignment(n), versions).addr for n, versions in enumerate((fine, mixed, fine, mixed))]
    stores.close()
    assert published == [HERE, "127.0.0.2", "127.0.0.2", HERE]


def test_a_node_raises_its_soft_limit_on_open_files():
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard - 1, hard))
    tcp()
    assert resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard)


@pytest.mark.needs_torch
def test_hosting_fails_if_the_open_file_limit_is_below_the_node_count(monkeypatch):
    monkeypatch.setattr(bootstrap, "raise_file_limit", lambda: 1024)
    with pytest.raises(RendezvousConnectionError, match=r"limited to 1024 open files.* 2000 nodes.*ulimit") as told:
        tcp().host(replace(assignment(1), member_count=2000))
    assert told.value.permanent
