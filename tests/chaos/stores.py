"""The real stores of the chaos tests. A *place* is the number of a node, which its replacement inherits."""

from __future__ import annotations

import shutil
import socket
import threading
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import redis
from rdzv_etcd import EtcdServer
from rdzv_redis import RedisServer
from rdzv_testing.proxy import FaultProxy
from rdzv_testing.suite import eventually
from redis.backoff import NoBackoff
from redis.retry import Retry

from plugins.rdzv_redis.tests.deployments import PATIENCE, SOON, Sentinel, until
from rdzv_core.kit.servers import ProgramServer
from tests.chaos.network import NODE_HOSTS, Network, on
from tests.jobs.lan import Host

PLACES = range(len(NODE_HOSTS))
FIRST_PROXY_PORT = 7000
WRITE_MARK = b'"write_id"'
"""Only a write of the register has these bytes."""


class Store:
    """Where the nodes meet. ``ends`` stops all that it starts."""

    backend: str
    hosting_places: tuple[int, ...] = ()
    """The places whose nodes may host the store."""
    survives_restart = False
    """Whether it has all its data after its servers were killed."""
    can_fork = False
    """Whether a second copy takes over, with other data, when the first one is silent."""

    def __init__(self, network: Network, folder: Path, ends: ExitStack) -> None:
        self.network = network
        self.folder = folder
        self.ends = ends
        self.servers: dict[Host, ProgramServer] = {}
        self.proxies: dict[int, list[FaultProxy]] = defaultdict(list)

    def start(self) -> None:
        """Start the servers, without waiting for them."""

    def wait_until_healthy(self) -> None:
        for host, server in self.servers.items():
            with on(host):
                eventually(f"{host.name} serves", lambda s=server: s.is_program_ready(s.log), within=PATIENCE)

    def endpoint(self, place: int) -> str:
        return ",".join(proxy.endpoint for proxy in self.proxies[place])

    def host_of(self, place: int) -> Host:
        return self.network.node_hosts[place]

    def hosts(self) -> list[Host]:
        """Return the hosts that may have the data."""
        return [*self.servers, *map(self.host_of, self.hosting_places)]

    @contextmanager
    def unmounted(self, places: Iterable[int]) -> Iterator[None]:
        """Take away what these nodes reach without our network."""
        yield

    def _launch(self, host: Host, server: ProgramServer) -> ProgramServer:
        self.ends.callback(server.stop)
        self.ends.callback(server.kill)  # a server that is asked to stop waits for its peers
        with on(host):
            server.launch()
        return server

    def _add_proxies(self) -> None:
        for host, server in self.servers.items():
            with on(host):
                for place in PLACES:
                    proxy = ProxyAtServer(server, FIRST_PROXY_PORT + place)
                    self.proxies[place].append(self.ends.enter_context(proxy))


class ProxyAtServer(FaultProxy):
    """Listens on the server's address, so that the network lies between a node and its proxy."""

    held_writes: list[tuple[ProxyAtServer, bytes]] | None = None
    """While this list is empty, it takes the next write of the register. Its node then reaches the server no more."""

    _holding = threading.Lock()

    def __init__(self, server: ProgramServer, port: int) -> None:
        super().__init__(server.host, server.port)
        self._listener.close()
        self._listener = socket.create_server((server.host, port))
        self._listener.setblocking(False)

    @property
    def host(self) -> str:
        return self._listener.getsockname()[0]

    def _forward_request(self, pipe, data: bytes) -> None:
        with self._holding:  # all proxies share the list
            if self.held_writes == [] and WRITE_MARK in data:
                self.held_writes.append((self, data))
                self.drop_requests = True
        super()._forward_request(pipe, data)


class ConfiguredRedis(RedisServer):
    """Keeps its file of settings at a restart. Sentinel notes there which server is the primary."""

    def __init__(self, host: Host, port: int, *settings: str) -> None:
        super().__init__(host=host.address, port=port)
        self._settings = [f"bind {host.address}", f"port {port}", "protected-mode no", *settings]

    def program_arguments(self, folder: Path) -> list[str]:
        path = folder / "settings"
        if not path.exists():
            path.write_text("\n".join(self._settings) + "\n")
        return [str(path)]

    def info(self) -> dict:
        with redis.Redis(self.host, self.port, retry=Retry(NoBackoff(), 0), socket_timeout=PATIENCE) as client:
            return client.info()


class ConfiguredSentinel(Sentinel, ConfiguredRedis):
    pass


class Redis(Store):
    """One server, which writes a snapshot every 5 s."""

    backend = "redis"

    def start(self) -> None:
        host = self.network.server_hosts[0]
        self.servers[host] = self._launch(host, ConfiguredRedis(host, 6379, "save 5 1"))
        self._add_proxies()


class RedisWithSentinel(Store):
    """Three hosts, each with a server and a Sentinel. A primary that is cut off still accepts writes."""

    backend = "redis"
    can_fork = True

    def start(self) -> None:
        first = self.network.server_hosts[0]
        for host in self.network.server_hosts:
            role = [] if host is first else [f"replicaof {first.address} 6379"]
            server = ConfiguredRedis(host, 6379, "save 5 1", "repl-diskless-sync-delay 0", *role)
            self.servers[host] = self._launch(host, server)

        # A Sentinel asks for the replicas at its start, and then only every 10 s.
        with on(first):
            until("the replicas are there", lambda: self.servers[first].info()["connected_slaves"] == 2)

        settings = (
            f"sentinel monitor jobs {first.address} 6379 2",
            f"sentinel down-after-milliseconds jobs {SOON}",
            f"sentinel failover-timeout jobs {3 * SOON}",
        )
        self.sentinels = [self._launch(host, ConfiguredSentinel(host, 26379, *settings)) for host in self.servers]

    def endpoint(self, place: int) -> str:
        addresses = ",".join(f"{sentinel.host}:{sentinel.port}" for sentinel in self.sentinels)
        return f"redis+sentinel://{addresses}/jobs"

    def wait_until_healthy(self) -> None:
        with on(self.network.server_hosts[0]):
            until("there is one primary, and all Sentinels name it", self._has_one_primary)

    def _has_one_primary(self) -> bool:
        primaries = [server for server in self.servers.values() if server.info()["role"] == "master"]
        if len(primaries) != 1:
            return False

        healthy = {"address": f"{primaries[0].host}:6379", "status": "ok", "sentinels": 3}
        return all(healthy.items() <= sentinel.info()["master0"].items() for sentinel in self.sentinels)


class Etcd(Store):
    """Three members."""

    backend = "etcd-v3"
    survives_restart = True

    def start(self) -> None:
        urls = {host: f"http://{host.address}:2380" for host in self.network.server_hosts}
        members = ",".join(f"{host.name}={url}" for host, url in urls.items())
        for host, url in urls.items():
            arguments = ["--name", host.name, "--initial-cluster", members]
            arguments += ["--listen-peer-urls", url, "--initial-advertise-peer-urls", url]
            server = EtcdServer(host=host.address, port=2379, durable=True, arguments=arguments)
            self.servers[host] = self._launch(host, server)
        self._add_proxies()


class C10d(Store):
    """The endpoint lists two hosts."""

    backend = "rdzv-c10d"
    hosting_places = (0, 1)
    can_fork = True

    def endpoint(self, place: int) -> str:
        return ",".join(f"{host.address}:29400" for host in self.hosts())


class C10dOnOneHost(C10d):
    """All nodes share one host, so any of them can take over the one address."""

    hosting_places = tuple(PLACES)

    def start(self) -> None:
        self.network.put_nodes_on_one_host()

    def hosts(self) -> list[Host]:
        return [self.host_of(0)]


class Folder(Store):
    """A local folder. Each node reaches it through its own link, which stands for a mount."""

    backend = "folder"

    def start(self) -> None:
        self._cuts: Counter[int] = Counter()
        (self.folder / "shared").mkdir()
        self._update_mounts()

    def endpoint(self, place: int) -> str:
        return str(self.folder / f"mount-{place}" / "rdzv")

    @contextmanager
    def unmounted(self, places: Iterable[int]) -> Iterator[None]:
        cuts = Counter(places)
        self._cuts += cuts
        self._update_mounts()
        yield
        self._cuts -= cuts
        self._update_mounts()

    def empty(self) -> None:
        """Delete file by file, while the nodes write."""
        for run in self.folder.glob("shared/rdzv/*"):
            shutil.rmtree(run, ignore_errors=True)

    def _update_mounts(self) -> None:
        for place in PLACES:
            mount = self.folder / f"mount-{place}"
            if self._cuts[place]:
                mount.unlink(missing_ok=True)
            elif not mount.exists():
                mount.symlink_to("shared")


STORES = {
    "redis": Redis,
    "sentinel": RedisWithSentinel,
    "etcd": Etcd,
    "c10d": C10d,
    "folder": Folder,
    "one_host": C10dOnOneHost,
}
