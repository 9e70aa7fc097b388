"""The conformance suite for both backends: three versions of etcd, TLS, and a password."""

from __future__ import annotations

import os
import shutil
import signal
from base64 import b64decode, b64encode
from contextlib import suppress
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from urllib.parse import quote

import etcd
import pytest
from rdzv_etcd import EtcdRendezvousBackend, EtcdV3RendezvousBackend
from rdzv_etcd.gateway.client import Gateway
from rdzv_etcd.gateway.errors import EtcdError
from rdzv_etcd.gateway.messages import Range
from rdzv_etcd.target import target_of
from rdzv_etcd.v2.keys import RunNames
from rdzv_etcd.v2.library import clients_of
from rdzv_testing.conformance import CoordinationConformance, Power
from rdzv_testing.proxy import FaultProxy, ProxyBackDoor
from rdzv_testing.suite import eventually

from tests.between_waits import BetweenWaits

from .conftest import has_v2

PATIENT, HASTY = 10.0, 0.1
"""Timeout of a call: long for a busy machine, but not while the store is cut off."""


class EtcdBackDoor(ProxyBackDoor):
    """Changes the store directly, and disturbs the backends' calls with a proxy."""

    patient, hasty = PATIENT, HASTY

    def __init__(self, raw, proxy, backends):
        self.raw = raw
        self.proxy = proxy
        self.backends = backends

    def _run(self, run_id):
        return f"rdzv/{quote(run_id, safe='')}/"

    def read_register(self, run_id):
        return self.raw.get(self._run(run_id) + "run/register")

    def write_register(self, run_id, state):
        self.raw.put(self._run(run_id) + "run/register", state)

    def wipe(self, run_id):
        self.raw.delete(self._run(run_id))

    def snapshot(self):
        """Stop the server, copy its data, and start it again."""
        self._restart(lambda data, copy: shutil.copytree(data, copy, dirs_exist_ok=True))

    def roll_back(self):
        """Start from the copy. Revisions repeat from there."""

        def bring_back(data, copy):
            shutil.rmtree(data)
            shutil.move(copy, data)

        self._restart(bring_back)

    def _restart(self, change):
        server = self.raw.server
        os.kill(server.pid, signal.SIGTERM)  # after SIGKILL, etcd 3.5.1 may lack a write that it has confirmed
        try:
            eventually("etcd has ended", lambda: server.pid is None)
            change(server.folder / "data", server.folder / "copy")
        finally:  # other tests may use it too
            server.start()

    def let_calls_take(self, seconds):
        for backend in self.backends:
            backend._gateway.cluster = replace(backend._gateway.cluster, timeout=seconds)
            backend._gateway.patience.timeout = seconds


class PasswordBackDoor(EtcdBackDoor):
    def roll_back(self):
        """A restored etcd does not answer a token that is newer than its data. Wait until the backends log in again."""
        super().roll_back()
        for backend in self.backends:
            eventually("the backend has logged in again", partial(self._is_logged_in, backend))

    @staticmethod
    def _is_logged_in(backend):
        # Not the register: the test must be the first to read that.
        try:
            backend._gateway.range("read another key", Range(key=b"rdzv/another-key"))
        except EtcdError:
            return False
        return True


class EtcdLaws(BetweenWaits, CoordinationConformance):
    powers = frozenset(Power)
    forks = True
    connections = 5  # one for each of four threads, and a watch leaves one for calls
    ttl = 1.0  # etcd's leases have whole seconds
    late_notice = 5.0  # a lease lasts at least 2 s, and a busy etcd removes it late
    reconnect = 5.0
    is_patient = True

    @pytest.fixture
    def server(self, request):
        restarts_it = Power.ROLL_BACK in getattr(request.function, "needs", ())
        return request.getfixturevalue("own_server" if restarts_it else "etcd35")

    @pytest.fixture
    def proxy(self, server):
        with FaultProxy(server.host, server.port) as proxy:
            yield proxy

    @pytest.fixture
    def backends(self):
        return []

    @pytest.fixture
    def back_door(self, server, proxy, make_raw, backends):
        return EtcdBackDoor(make_raw(server), proxy, backends)

    @pytest.fixture
    def endpoint(self, proxy):
        return proxy.endpoint

    @pytest.fixture
    def make_backend(self, endpoint, options, backends):
        def make(run_id):
            backends.append(self.connect(endpoint, run_id, options | {"read_timeout": PATIENT}))
            return backends[-1]

        return make

    def connect(self, endpoint, run_id, options):
        return EtcdV3RendezvousBackend.connect(endpoint, run_id, options)


class TestOnEtcd35(EtcdLaws):
    @pytest.fixture(autouse=True)
    def _answer_as_etcd_37(self, monkeypatch):
        """etcd 3.7 leaves the leases out of an answer with ``keys_only``."""
        read = Gateway.range

        def read_without_leases(gateway, what, range):
            found, revision = read(gateway, what, range)
            if range.keys_only:
                found = replace(found, kvs=tuple(replace(kv, lease=0) for kv in found.kvs))
            return found, revision

        monkeypatch.setattr(Gateway, "range", read_without_leases)


# A connection that is reset before the TLS handshake: CPython leaves that socket to the garbage collector.
@pytest.mark.exhaustive
@pytest.mark.filterwarnings("ignore:unclosed <ssl.SSLSocket:ResourceWarning")
class TestAsInTheReadme(EtcdLaws):
    """With TLS, a client certificate and a password."""

    @pytest.fixture
    def server(self, readme_etcd):
        return readme_etcd

    @pytest.fixture
    def back_door(self, server, proxy, make_raw, backends, readme_certificates):
        return PasswordBackDoor(make_raw(server, context=readme_certificates.context, password="root"), proxy, backends)

    @pytest.fixture
    def endpoint(self, proxy, trainer):
        return f"https://{trainer}@{proxy.endpoint}"

    @pytest.fixture
    def options(self, readme_certificates):
        return readme_certificates.options


@pytest.mark.exhaustive
class TestBehindAPassword(EtcdLaws):
    @pytest.fixture
    def server(self, guarded_etcd):
        return guarded_etcd

    @pytest.fixture
    def back_door(self, server, proxy, make_raw, backends):
        return PasswordBackDoor(make_raw(server, password="root"), proxy, backends)

    @pytest.fixture
    def endpoint(self, proxy, trainer):
        return f"http://{trainer}@{proxy.endpoint}"


# --- v2


class V2BackDoor(EtcdBackDoor):
    """Changes the store directly, with python-etcd."""

    def __init__(self, server, client, proxy, backends):
        super().__init__(SimpleNamespace(server=server), proxy, backends)
        self.client = client

    def _register(self, run_id):
        return RunNames(run_id=run_id, prefix="laws").register

    def read_register(self, run_id):
        try:
            return b64decode(self.client.read(self._register(run_id)).value.partition(" ")[2])
        except etcd.EtcdKeyNotFound:
            return None

    def write_register(self, run_id, state):
        self.client.write(self._register(run_id), f"a-stranger {b64encode(state).decode()}")

    def wipe(self, run_id):
        with suppress(etcd.EtcdKeyNotFound):
            self.client.delete(RunNames(run_id=run_id, prefix="laws").all, recursive=True, dir=True)

    def let_calls_take(self, seconds):
        for backend in self.backends:
            backend._access.timeout = backend._access.time_limits.timeout = seconds


class V2Laws(EtcdLaws):
    connections = 5  # it writes no history

    @pytest.fixture
    def back_door(self, server, proxy, backends):
        return V2BackDoor(server, server.get_client(), proxy, backends)

    def connect(self, endpoint, run_id, options):
        return EtcdRendezvousBackend(clients_of(target_of(endpoint, options, {}).cluster), run_id, "laws")


class TestV2OnEtcd35(V2Laws):
    pass


class TestV2OnOtherVersions(V2Laws):
    @pytest.fixture
    def server(self, other_etcd):
        if not has_v2(other_etcd.binary):
            pytest.skip("this etcd has no v2 API")
        return other_etcd


@pytest.mark.exhaustive
@pytest.mark.filterwarnings("ignore:unclosed <ssl.SSLSocket:ResourceWarning")
@pytest.mark.filterwarnings("ignore:Exception ignored in. <ssl.SSLSocket:pytest.PytestUnraisableExceptionWarning")
class TestV2BehindTls(V2Laws):
    @pytest.fixture
    def server(self, tls_etcd):
        return tls_etcd

    @pytest.fixture
    def back_door(self, server, proxy, backends, certificates):
        (client,) = clients_of(target_of(server.endpoint, certificates.options, {}).cluster)
        return V2BackDoor(server, client, proxy, backends)

    @pytest.fixture
    def endpoint(self, proxy):
        return f"https://{proxy.endpoint}"

    @pytest.fixture
    def options(self, certificates):
        return certificates.options


@pytest.mark.exhaustive
class TestV2BehindAPassword(V2Laws):
    # With v2, etcd checks the password at each request, with a slow hash.
    ttl = 3.0

    @pytest.fixture
    def server(self, v2_guarded_etcd):
        return v2_guarded_etcd

    @pytest.fixture
    def options(self):
        return {"key_prefix": "laws"}  # the user may use no other

    @pytest.fixture
    def back_door(self, server, proxy, backends):
        (client,) = clients_of(target_of(f"http://root:root@{server.endpoint}", {}, {}).cluster)
        return V2BackDoor(server, client, proxy, backends)

    @pytest.fixture
    def endpoint(self, proxy, trainer):
        return f"http://{trainer}@{proxy.endpoint}"
