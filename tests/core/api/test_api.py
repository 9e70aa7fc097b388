"""The contract with callers, where it says more than torch's."""

from __future__ import annotations

import subprocess
import sys
import threading
from datetime import timedelta

import pytest

from rdzv_core.api import (
    RendezvousInfo,
    RendezvousParameters,
    RendezvousSettings,
    RendezvousStoreInfo,
    RendezvousTimeout,
    Store,
)
from rdzv_core.errors import RendezvousStateError, RendezvousTimeoutError

QUICK = timedelta(milliseconds=50)


class ImpatientStore:
    """Its get raises at once, in its own words, if a key is not there."""

    def __init__(self, absent: Exception) -> None:
        self.absent = absent
        self.values: dict[str, bytes] = {}
        self.misses = threading.Semaphore(0)

    def set(self, key: str, value: bytes, /) -> None:
        self.values[key] = value

    def get(self, key: str, /) -> bytes:
        try:
            return self.values[key]
        except KeyError:
            self.misses.release()
            raise self.absent from None


class EtcdKeyNotFound(Exception):
    """Stands for the error of that name in python-etcd."""


ABSENT = [
    KeyError("MASTER_ADDR"),
    LookupError("MASTER_ADDR"),
    EtcdKeyNotFound("100"),
    RuntimeError("Key MASTER_ADDR not found in the store"),
    TimeoutError(),
    RuntimeError("wait timeout after 300ms, keys: /MASTER_ADDR"),
    RuntimeError("Socket Timed Out"),
]


@pytest.mark.parametrize("absent", ABSENT, ids=repr)
def test_build_retries_after_any_missing_key_error(absent: Exception):
    store = ImpatientStore(absent)
    found: list[RendezvousStoreInfo] = []
    other = threading.Thread(target=lambda: found.append(RendezvousStoreInfo.build(1, store, None)))
    other.start()
    assert store.misses.acquire(timeout=30)  # it looked too early, and is patient
    RendezvousStoreInfo.build(0, store, "192.0.2.1", 1234)
    other.join(30)
    assert found == [RendezvousStoreInfo("192.0.2.1", 1234)]


@pytest.mark.parametrize("absent", ABSENT, ids=repr)
def test_build_times_out_without_master_addr(absent: Exception):
    with pytest.raises(RendezvousTimeoutError) as caught:
        RendezvousStoreInfo.build(3, ImpatientStore(absent), None, timeout=QUICK)
    assert "Rank 3 waited 0.05 s for the key MASTER_ADDR" in str(caught.value)
    assert "rank 0" in str(caught.value)
    assert caught.value.__cause__ is absent


def test_build_times_out_without_master_port():
    store = ImpatientStore(KeyError("x"))
    store.set("MASTER_ADDR", b"h")
    with pytest.raises(RendezvousTimeoutError, match="the key MASTER_PORT"):
        RendezvousStoreInfo.build(1, store, None, timeout=QUICK)


def test_build_propagates_other_store_errors():
    with pytest.raises(ConnectionResetError):
        RendezvousStoreInfo.build(1, ImpatientStore(ConnectionResetError("gone")), None)


@pytest.mark.parametrize(("addr", "port"), [(b"h", b"http"), (b"\xff", b"1")])
def test_build_rejects_invalid_address_or_port(addr: bytes, port: bytes):
    store = ImpatientStore(KeyError("x"))
    store.set("MASTER_ADDR", addr)
    store.set("MASTER_PORT", port)
    with pytest.raises(RendezvousStateError, match="MASTER_ADDR and MASTER_PORT hold"):
        RendezvousStoreInfo.build(1, store, None)


def test_build_calls_getfqdn_only_on_rank_0_without_local_addr(monkeypatch: pytest.MonkeyPatch):
    asked: list[int] = []
    monkeypatch.setattr("socket.getfqdn", lambda *args: asked.append(1) or "me.example")
    store = ImpatientStore(KeyError("x"))
    RendezvousStoreInfo.build(0, store, "192.0.2.1")
    RendezvousStoreInfo.build(1, store, None)
    assert asked == []
    assert RendezvousStoreInfo.build(0, store, None).master_addr == "me.example"
    assert asked == [1]


def test_build_finds_a_port_without_dns(monkeypatch: pytest.MonkeyPatch):
    def fail(*args: object, **kwargs: object) -> None:
        raise AssertionError("a name server was asked")

    monkeypatch.setattr("socket.getaddrinfo", fail)
    monkeypatch.setattr("socket.getfqdn", fail)
    ports = {RendezvousStoreInfo.build(0, ImpatientStore(KeyError()), "h").master_port for _ in range(3)}
    assert all(0 < port < 65536 for port in ports)


def test_build_finds_a_port_without_ipv6(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("socket.has_dualstack_ipv6", lambda: False)
    assert RendezvousStoreInfo.build(0, ImpatientStore(KeyError()), "h").master_port > 0


def test_store_protocol_accepts_an_object_with_get_and_set():
    assert isinstance(ImpatientStore(KeyError()), Store)
    assert not isinstance(object(), Store)


def test_info_is_immutable():
    info = RendezvousInfo("store", 1, 2, None)
    for name in ("store", "rank", "world_size", "bootstrap_store_info"):
        with pytest.raises(AttributeError):
            setattr(info, name, 3)
    assert repr(info) == "RendezvousInfo(rank=1, world_size=2, bootstrap_store_info=None)"


def test_parameters_repr_masks_passwords():
    params = RendezvousParameters("redis", "redis://u:hunter2@h:1", "job-7", 1, 2, ssl_password="hunter2", db=3)
    assert "hunter2" not in repr(params)
    assert "job-7" in repr(params)
    assert "1:2" in repr(params)
    assert "db=3" in repr(params)


@pytest.mark.parametrize(
    ("min_nodes", "max_nodes", "why"),
    [
        (0, 1, r"minimum number of nodes \(0\)"),
        (3, 2, r"maximum number of nodes \(2\) .* minimum number of nodes \(3\)"),
    ],
)
def test_parameters_reject_invalid_node_counts(min_nodes: int, max_nodes: int, why: str):
    with pytest.raises(ValueError, match=why):
        RendezvousParameters("redis", "h", "job-7", min_nodes, max_nodes)


def test_parameters_reject_non_utf8_run_id():
    with pytest.raises(ValueError, match=r"'job-\\udcff' contains bytes that are not text. Write it in UTF-8."):
        RendezvousParameters("redis", "h", "job-\udcff", 1, 2)  # what Python makes of the argument $'job-\xff'


def test_timeouts_and_settings_compare_by_value():
    assert RendezvousTimeout() == RendezvousTimeout(join=timedelta(seconds=600))
    assert RendezvousTimeout() != RendezvousTimeout(join=timedelta(seconds=1))
    assert RendezvousTimeout() != 600
    one = RendezvousSettings("job-7", 1, 2, RendezvousTimeout(), timedelta(seconds=5), 3)
    assert one == RendezvousSettings("job-7", 1, 2, RendezvousTimeout(), timedelta(seconds=5), 3)
    assert len({one, RendezvousSettings("job-7", 1, 2, RendezvousTimeout(), timedelta(seconds=5), 3)}) == 1


def test_import_needs_neither_dns_nor_torch():
    program = (
        "import socket, sys\n"
        "def fail(*a, **k): sys.exit('a name server was asked')\n"
        "for n in ('getaddrinfo', 'gethostbyname', 'gethostbyaddr', 'getfqdn', 'gethostname', 'getnameinfo'):\n"
        "    setattr(socket, n, fail)\n"
        "import rdzv_core, rdzv_core.api, rdzv_core.registry, rdzv_core.hooks\n"
        "assert 'torch' not in sys.modules\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


def test_the_examples_of_torchs_documentation_work(monkeypatch):
    monkeypatch.setattr("socket.getfqdn", lambda: "node.example")
    store, rank, world_size = RendezvousInfo(ImpatientStore(KeyError()), 0, 2, None)
    assert world_size == 2
    assert RendezvousStoreInfo.build(rank, store).master_addr == "node.example"


def test_parameters_reject_overlong_run_id():
    assert len(RendezvousParameters("any", "", "x" * 4096, 1, 1).run_id) == 4096
    with pytest.raises(ValueError, match="4097 characters; at most 4096"):
        RendezvousParameters("any", "", "x" * 4097, 1, 1)
