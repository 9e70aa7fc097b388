"""The keys for TLS, with any torch. tests/jobs/backends/test_store_tls.py has real stores."""

from __future__ import annotations

import os
import socket
from datetime import timedelta
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit import store_tls
from rdzv_core.kit.store_tls import StoreTLS
from rdzv_core.kit.tcp_store import listen, serve_tcp_store
from rdzv_engine.machine.state.register import Bootstrap
from tests.engine.runtime.tcp_stores import HERE, assignment, tcp

PSK = "TORCH_TCPSTORE_TLS_PSK"


@pytest.fixture(autouse=True)
def new_torch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_tls, "torch_has_tls", lambda: True)
    monkeypatch.setenv(PSK, "")


def test_a_key_is_derived_with_hkdf_and_a_label_that_never_changes():
    expected = HKDF(SHA256(), 32, salt=None, info=b"18:rdzv-core TCPStore5:round3:job").derive(b"secret")
    assert StoreTLS("secret").secured("round", "job") == {"tls_psk": f"rdzv-derived-{expected.hex()}"}


def test_an_exported_key_is_not_taken_for_the_users_and_goes_with_its_round():
    tls = StoreTLS("secret")
    tls.export(tls.secured("1"))
    assert os.environ[PSK] == tls.secured("1")["tls_psk"]
    assert (tls.is_offered, tls.unsecured()) == (True, {"tls_psk": ""})
    tls.export({})
    assert PSK not in os.environ


def test_the_users_own_key_is_left_alone(monkeypatch):
    monkeypatch.setenv(PSK, "k" * 32)
    tls = StoreTLS("secret", "required")
    tls.do_without("the store")
    tls.export({})
    assert (tls.is_offered, tls.unsecured(), os.environ[PSK]) == (False, {}, "k" * 32)


@pytest.mark.parametrize(("key", "mode", "warnings"), [("secret", "auto", 1), ("secret", "off", 0), (None, "auto", 0)])
def test_an_older_torch_warns_once_if_there_is_a_key(monkeypatch, caplog, key, mode, warnings):
    monkeypatch.setattr(store_tls, "torch_has_tls", lambda: False)
    tls = StoreTLS(key, mode)
    for _ in range(2):
        tls.do_without("the store")
    assert (tls.is_offered, tls.unsecured(), caplog.text.count("TLS needs 2.16")) == (False, {}, warnings)


def test_required_tls_needs_a_run_key():
    with pytest.raises(RendezvousConnectionError, match="no run key") as told:
        StoreTLS(None, "required").do_without("the store")
    assert told.value.permanent


@pytest.mark.needs_torch
def test_a_store_without_tls_is_recognised():
    server = serve_tcp_store("127.0.0.1", listen("127.0.0.1", 0), timeout=timedelta(seconds=60))
    with socket.create_connection(("127.0.0.1", server.port), 60) as connection, pytest.raises(RuntimeError) as told:
        store_tls.check_store(connection, StoreTLS("secret").secured())
    assert store_tls.describe_refusal(told.value) == "the node uses TLS (its run key), but the store does not"


@pytest.mark.needs_torch
def test_a_member_with_torchs_own_tls_gives_up_at_once_if_rank_0_has_none(monkeypatch):
    server = serve_tcp_store(HERE, listen(HERE, 0), timeout=timedelta(seconds=60))
    monkeypatch.setenv(PSK, "k" * 32)
    with pytest.raises(RendezvousConnectionError, match=PSK) as told:
        tcp().connect(assignment(1, rank=1), Bootstrap(addr=HERE, port=server.port))
    assert told.value.permanent


@pytest.mark.needs_torch
def test_a_round_without_tls_keeps_torch_from_taking_the_key_of_the_last_round(monkeypatch):
    server = serve_tcp_store(HERE, listen(HERE, 0), timeout=timedelta(seconds=60))
    monkeypatch.setattr("torch.distributed.TCPStore", client := Mock(return_value=server))
    tcp().connect(assignment(2, rank=1), Bootstrap(addr=HERE, port=server.port))
    assert client.call_args.kwargs["tls_psk"] == ""
