"""An empty store of each backend."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from rdzv_etcd import EtcdServer
from rdzv_redis import RedisServer

from plugins.rdzv_k8s.tests.cluster import ApiServer, Namespace


@dataclass(frozen=True, slots=True)
class Store:
    backend: str
    endpoint: str
    override: str
    """The same store as a value of ``RDZV_OVERRIDE``."""
    variables: dict[str, str] = field(default_factory=dict)


@contextmanager
def reserve_port() -> Iterator[int]:
    """A port on which a launcher can listen, and which no other sequence gets between two jobs."""
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        yield holder.getsockname()[1]


@contextmanager
def open_store(name: str, folder: Path, port: int, kubernetes: ApiServer | None) -> Iterator[Store]:
    match name:
        case "folder":
            yield Store("folder", str(folder / "rdzv"), str(folder / "rdzv"))
        case "c10d":  # a launcher hosts it
            yield Store("rdzv-c10d", f"127.0.0.1:{port}", "c10d")
        case "redis":
            with RedisServer() as server:
                yield Store("redis", server.endpoint, f"redis://127.0.0.1:{server.port}")
        case "etcd_v3":
            with EtcdServer(durable=False) as server:
                yield Store("etcd-v3", server.endpoint, f"etcd://127.0.0.1:{server.port}")
        case "etcd_v2":
            with EtcdServer(durable=False) as server:
                yield Store("rdzv-etcd-v2", server.endpoint, f"etcd-v2://127.0.0.1:{server.port}")
        case "k8s":
            namespace = Namespace(kubernetes)
            url = f"k8s://{kubernetes.endpoint}/{namespace.name}"
            yield Store("k8s", url, url, {"RDZV_SERVICE_ACCOUNT": str(namespace.account())})
