"""Every law of the backend contract: over a TCPStore directly, and over all other stores with the core's adapter."""

from __future__ import annotations

import msgspec
import pytest
import torch.distributed as dist
from rdzv_c10d import C10dRendezvousBackend
from rdzv_c10d.coordination import C10dCoordinationBackend
from rdzv_c10d.hosting import EndpointSource
from rdzv_c10d.keys import RunKeys
from rdzv_c10d.target import Target
from rdzv_testing.conformance import CoordinationConformance, Power, RegisterConformance
from rdzv_testing.proxy import FaultProxy, ProxyBackDoor

from rdzv_core import CoordinationBackend, RegisterCoordination
from rdzv_core.endpoint import parse_endpoint
from rdzv_core.kit.register_coordination.value import EMPTY, Register, decode, encode

from .stores import StateBackDoor, open_client, open_server, put

pytestmark = pytest.mark.needs_torch

PATIENT, HASTY = 20.0, 0.2
"""Call timeouts: long enough for a busy machine, and short while the store is cut off."""


class CuttingBackDoor(ProxyBackDoor, StateBackDoor):
    """Cuts the backends off from their store."""

    patient, hasty = PATIENT, HASTY

    def __init__(self, store, proxy, backends):
        super().__init__(store)
        self.proxy = proxy
        self.backends = backends

    def let_calls_take(self, seconds):
        for backend in self.backends:
            backend._connection.call_timeout = seconds


class TCPStoreLaws(CoordinationConformance):
    """The coordination backend; a proxy can cut it off from the store."""

    powers = frozenset(Power)
    connections = 3  # one for all calls, and one for each thread that waits
    reconnect = 2.0
    is_patient = True
    forks = True
    late_notice = None  # a TCPStore has no clock: each client must watch a record for a TTL

    @pytest.fixture
    def server(self):
        return open_server()

    @pytest.fixture
    def proxy(self, server):
        with FaultProxy("127.0.0.1", server.port) as proxy:
            yield proxy

    @pytest.fixture
    def backends(self):
        return []

    @pytest.fixture
    def back_door(self, server, proxy, backends):
        return CuttingBackDoor(open_client(server.port), proxy, backends)

    @pytest.fixture
    def endpoint(self, proxy):
        return proxy.endpoint

    @pytest.fixture
    def options(self):
        return {"is_host": False}

    @pytest.fixture
    def make_backend(self, proxy, backends):
        def make(run_id: str) -> C10dCoordinationBackend:
            target = Target(endpoint=parse_endpoint(proxy.endpoint, default_port=0), is_host=False)
            backends.append(C10dCoordinationBackend(EndpointSource(target, run_id), run_id, call_timeout=PATIENT))
            return backends[-1]

        return make


class TestOnTCPStoreWithLibuv(TCPStoreLaws):
    pass


@pytest.mark.exhaustive
class TestOnTCPStoreWithoutLibuv(TCPStoreLaws):
    @pytest.fixture
    def server(self):
        return open_server(use_libuv=False)


@pytest.mark.exhaustive
class TestOnPrefixOfTCPStore(CoordinationConformance):
    """A store of the user's: the coordination backend is chosen, and stays inside the prefix."""

    powers = frozenset({Power.ROLL_BACK})

    @pytest.fixture
    def server(self):
        return open_server()

    @pytest.fixture
    def back_door(self, server):
        return StateBackDoor(dist.PrefixStore("p", open_client(server.port)))

    @pytest.fixture
    def make_backend(self, server):
        def make(run_id: str) -> C10dRendezvousBackend:
            store = dist.PrefixStore("p", open_client(server.port))
            backend = C10dRendezvousBackend(store, run_id)
            assert isinstance(backend, CoordinationBackend)
            backend._connection.call_timeout = PATIENT
            return backend

        return make


class RegisterBackDoor:
    """Access with the store's own methods."""

    def __init__(self, store):
        self.store = store

    def _key(self, run_id):
        return RunKeys(run_id).register

    def read_value(self, run_id):
        return self.store.get(self._key(run_id)) if self.store.check([self._key(run_id)]) else None

    def read_register(self, run_id):
        value = self.read_value(run_id)
        return None if value is None else value.split(b" ", 2)[2]

    def write_register(self, run_id, state):
        put(self.store, self._key(run_id), b"rdzv1 " + b"stranger00000000" + b" " + state)

    def wipe(self, run_id):
        self.store.delete_key(self._key(run_id))


class AdapterBackDoor(RegisterBackDoor):
    """Reads and edits what the adapter stores in the register."""

    def read_register(self, run_id):
        stored = super().read_register(run_id)
        register = None if stored is None else decode(stored).register
        return None if register is None else register.state

    def write_register(self, run_id, state):
        stored = super().read_register(run_id)
        value = EMPTY if stored is None else decode(stored)
        register = Register(state=state, token="a-stranger")
        super().write_register(run_id, encode(msgspec.structs.replace(value, register=register)))


class RegisterLaws(RegisterConformance):
    @pytest.fixture
    def store(self, tmp_path):
        raise NotImplementedError

    @pytest.fixture
    def back_door(self, store):
        return RegisterBackDoor(store)

    @pytest.fixture
    def make_backend(self, store):
        def make(run_id: str) -> C10dRendezvousBackend:
            backend = C10dRendezvousBackend(store, run_id)
            assert not isinstance(backend, CoordinationBackend)
            return backend

        return make


class AdapterLaws(CoordinationConformance):
    @pytest.fixture
    def store(self, tmp_path):
        raise NotImplementedError

    @pytest.fixture
    def back_door(self, store):
        return AdapterBackDoor(store)

    @pytest.fixture
    def make_backend(self, store):
        return lambda run_id: RegisterCoordination(C10dRendezvousBackend(store, run_id), run_id=run_id)


class OnFileStore:
    forks = True

    @pytest.fixture
    def store(self, tmp_path):
        return dist.FileStore(str(tmp_path / "store"))


class OnPrefixOfFileStore:
    @pytest.fixture
    def store(self, tmp_path):
        return dist.PrefixStore("p", dist.FileStore(str(tmp_path / "store")))


class OnHashStore:
    @pytest.fixture
    def store(self):
        return dist.HashStore()


class OnPrefixOfHashStore:
    @pytest.fixture
    def store(self):
        return dist.PrefixStore("p", dist.HashStore())


@pytest.mark.before_release
@pytest.mark.slow
class TestRegisterOnFileStore(OnFileStore, RegisterLaws):
    pass


@pytest.mark.exhaustive
class TestRegisterOnPrefixOfFileStore(OnPrefixOfFileStore, RegisterLaws):
    pass


@pytest.mark.before_release
@pytest.mark.slow
class TestRegisterOnHashStore(OnHashStore, RegisterLaws):
    pass


@pytest.mark.exhaustive
class TestRegisterOnPrefixOfHashStore(OnPrefixOfHashStore, RegisterLaws):
    pass


@pytest.mark.before_release
@pytest.mark.slow
class TestAdapterOnFileStore(OnFileStore, AdapterLaws):
    pass


@pytest.mark.exhaustive
class TestAdapterOnPrefixOfFileStore(OnPrefixOfFileStore, AdapterLaws):
    pass


@pytest.mark.before_release
@pytest.mark.slow
class TestAdapterOnHashStore(OnHashStore, AdapterLaws):
    pass


@pytest.mark.exhaustive
class TestAdapterOnPrefixOfHashStore(OnPrefixOfHashStore, AdapterLaws):
    pass
