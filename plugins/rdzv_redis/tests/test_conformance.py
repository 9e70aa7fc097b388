"""The conformance suite on each version, with TLS and the user of the README, behind Sentinels, and on a cluster."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from urllib.parse import quote

import pytest
import redis
from rdzv_redis import RedisRendezvousBackend
from rdzv_testing.conformance import CoordinationConformance, Power
from rdzv_testing.proxy import FaultProxy, ProxyBackDoor

from rdzv_core.kit.dialling import dial

from .deployments import VERSIONS, Single, connections_per_node

PATIENT, HASTY = 20.0, 0.1
"""Timeout of a call: long for a busy machine, but not while the store is cut off."""


class RedisBackDoor(ProxyBackDoor):
    """Changes the store directly, and disturbs the backends' calls with a proxy."""

    patient, hasty = PATIENT, HASTY

    def __init__(self, client: redis.Redis, proxy: FaultProxy, backends: list[RedisRendezvousBackend]) -> None:
        self.client = client
        self.proxy = proxy
        self.backends = backends
        self.saved: dict[bytes, tuple[int, bytes]] = {}

    def _register(self, run_id: str) -> str:
        return f"rdzv:{{{quote(run_id, safe='')}}}:register"

    def _keys(self, run_id: str) -> list[bytes]:
        mine = f"rdzv:{{{quote(run_id, safe='')}}}:".encode()
        return [key for key in self.client.scan_iter(count=1000) if key.startswith(mine)]

    def read_register(self, run_id: str) -> bytes | None:
        return self.client.hget(self._register(run_id), "state")

    def write_register(self, run_id: str, state: bytes) -> None:
        token = b"77.a-stranger"
        self.client.hset(self._register(run_id), mapping={"state": state, "token": token})
        publish = self.client.spublish if isinstance(self.client, redis.RedisCluster) else self.client.publish
        publish(self._register(run_id), token + b" " + state)

    def wipe(self, run_id: str) -> None:
        for key in self._keys(run_id):
            self.client.delete(key)

    def snapshot(self) -> None:
        found = {key: (self.client.pttl(key), self.client.dump(key)) for key in self.client.scan_iter(count=1000)}
        self.saved = {key: (ttl, value) for key, (ttl, value) in found.items() if value is not None}  # not expired yet

    def roll_back(self) -> None:
        for key in self.client.scan_iter(count=1000):
            self.client.delete(key)
        for key, (ttl, value) in self.saved.items():
            self.client.restore(key, max(ttl, 0), value)

    def let_calls_take(self, seconds: float) -> None:
        for backend in self.backends:
            backend._link.target = replace(backend._link.target, read_timeout=seconds)
            backend._link.patience.timeout = seconds


class RedisLaws(CoordinationConformance):
    powers = frozenset(Power)
    late_notice = 0.1
    reconnect = 5.0
    is_patient = True
    connections = 1
    forks = True

    @pytest.fixture
    def server(self):
        raise NotImplementedError

    @pytest.fixture
    def proxy(self, server):
        with FaultProxy(server.host, server.port) as proxy:
            yield proxy

    @pytest.fixture
    def backends(self):
        return []

    @pytest.fixture
    def back_door(self, server, proxy, backends):
        with redis.Redis(host=server.host, port=server.port) as client:
            yield RedisBackDoor(client, proxy, backends)

    @pytest.fixture
    def endpoint(self, proxy):
        return proxy.endpoint

    @pytest.fixture
    def make_backend(self, endpoint, options, backends):
        def make(run_id):
            backends.append(RedisRendezvousBackend.connect(endpoint, run_id, options | {"read_timeout": PATIENT}))
            return backends[-1]

        return make


class TestOnValkey(RedisLaws):
    @pytest.fixture
    def server(self, valkey):
        return valkey


@pytest.mark.before_release
@pytest.mark.slow
class TestOnRedisWithResp2(RedisLaws):
    connections = 2

    @pytest.fixture
    def options(self):
        return {"redis_protocol": 2}

    @pytest.fixture
    def server(self, debian_redis):
        return debian_redis


class TlsBackDoor(RedisBackDoor):
    def cut(self) -> None:
        # Not refused, but met with silence: CPython leaves a socket that is reset before its handshake unclosed
        # until it is collected, and says so as a warning.
        self.let_calls_take(HASTY)
        self.proxy.drop_replies = True
        self.proxy.cut()


MAY_NOT_LIST = dict.fromkeys(
    ["test_the_runs_of_a_store_are_listed_or_none", "test_the_runs_with_a_history_are_listed_or_none"],
    "the user of a job has no right to SCAN",
)


@pytest.mark.before_release
@pytest.mark.slow
class TestBehindTlsAsGuardedUser(RedisLaws):
    weaknesses = MAY_NOT_LIST

    @pytest.fixture
    def server(self, guarded_redis):
        return guarded_redis

    @pytest.fixture(autouse=True)
    def _set_connection_limit(self, server):
        self.connections = connections_per_node(server.binary)

    @pytest.fixture
    def back_door(self, server, proxy, backends, certificates):
        with redis.Redis(
            host=server.host, port=server.port, username="root", password="root", ssl=True, **certificates.options
        ) as client:
            yield TlsBackDoor(client, proxy, backends)

    @pytest.fixture
    def endpoint(self, proxy, trainer):
        return f"rediss://{trainer}@{proxy.endpoint}"

    @pytest.fixture
    def options(self, certificates):
        return certificates.options


@pytest.mark.exhaustive
class TestOnEachVersion(TestBehindTlsAsGuardedUser):
    @pytest.fixture(scope="class", params=VERSIONS)
    @staticmethod
    def server(request, certificates):
        with Single(request.param, certificates) as single:
            yield single.servers[0]

    @pytest.fixture
    def trainer(self):
        return "trainer:PASSWORD"


class Proxies:
    """Several proxies that fail together."""

    def __init__(self, proxies):
        vars(self)["proxies"] = proxies

    def __setattr__(self, name, value):
        for proxy in self.proxies:
            setattr(proxy, name, value)

    @property
    def connections(self):
        return sum(proxy.connections for proxy in self.proxies)

    def __getattr__(self, name):
        return lambda *args, **kwargs: sum(getattr(proxy, name)(*args, **kwargs) or 0 for proxy in self.proxies)


@pytest.mark.before_release
@pytest.mark.slow
class TestBehindSentinels(RedisLaws):
    client = redis.Redis
    weaknesses = MAY_NOT_LIST

    @pytest.fixture
    def servers(self, sentinels):
        return sentinels

    @pytest.fixture
    def proxy(self, servers, monkeypatch):
        """A client learns the addresses of the servers, so the proxies are put in where it connects."""
        with ExitStack() as stack:
            proxies = {one.port: stack.enter_context(FaultProxy(one.host, one.port)) for one in servers.servers[:3]}
            ports = {port: proxy.port for port, proxy in proxies.items()}
            monkeypatch.setattr(
                "rdzv_redis.login.dial", lambda ip, port, seconds: dial(ip, ports.get(port, port), seconds)
            )
            yield Proxies(proxies.values())

    @pytest.fixture
    def back_door(self, servers, proxy, backends):
        with self.client(servers.servers[0].host, servers.servers[0].port, **servers.login) as client:
            yield RedisBackDoor(client, proxy, backends)

    @pytest.fixture
    def endpoint(self, servers, proxy):
        return servers.url()


class TestOnACluster(TestBehindSentinels):
    client = redis.RedisCluster
    connections = 2  # one after the other: to the node that is asked for the way, and to the primary

    @pytest.fixture
    def servers(self, cluster):
        return cluster
