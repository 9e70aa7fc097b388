"""Copies a run out of each kind of store, and back into one, without any code of the backends.

A copy is plain JSON, with bytes as Latin-1. ``restore()`` replaces the run. Its nodes then seem to be alive.
"""

from __future__ import annotations

import base64
import json
import time
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import urlencode
from urllib.request import Request, urlopen

import redis

from plugins.rdzv_k8s.tests.cluster import ApiServer, Namespace

HOUR = 3600


class Store(Protocol):
    """The place of one run."""

    backend: str
    endpoint: str
    options: dict[str, str]

    def copy(self) -> Any: ...

    def restore(self, copy: Any) -> None: ...


class Redis:
    backend = "redis"

    def __init__(self, endpoint: str, run_id: str) -> None:
        self.endpoint, self.run_id, self.options = endpoint, run_id, {}

    def connect(self) -> redis.Redis:
        return redis.Redis.from_url(f"redis://{self.endpoint}", encoding="latin-1", decode_responses=True)

    def copy(self) -> dict[str, Any]:
        copy = {}
        with self.connect() as client:
            for key in sorted(client.keys(f"*{{{self.run_id}}}*")):
                kind = client.type(key)
                assert kind in ("hash", "zset"), (key, kind)
                copy[key] = {kind: client.hgetall(key) if kind == "hash" else dict(client.zscan_iter(key))}
        return copy

    def restore(self, copy: dict[str, Any]) -> None:
        with self.connect() as client:
            for key in self.copy():
                client.delete(key)
            for key, value in copy.items():
                if "hash" in value:
                    client.hset(key, mapping=value["hash"])
                elif key.endswith(":live"):  # its scores are the times at which the records expire
                    client.zadd(key, dict.fromkeys(value["zset"], int(time.time() + HOUR) * 1000))
                else:
                    client.zadd(key, value["zset"])


def to_base64(text: str) -> str:
    return base64.b64encode(text.encode("latin-1")).decode()


def from_base64(text: str) -> str:
    return base64.b64decode(text).decode("latin-1")


class EtcdV3:
    backend = "etcd-v3"

    def __init__(self, endpoint: str, run_id: str) -> None:
        self.endpoint, self.run_id, self.options = endpoint, run_id, {}

    def ask(self, method: str, **request: Any) -> Any:
        with urlopen(f"http://{self.endpoint}/v3/{method}", json.dumps(request).encode()) as answer:
            return json.load(answer)

    def copy(self) -> list[dict[str, Any]]:
        """The keys are in the order of their creation, which is the order of arrivals and of the history."""
        everything = to_base64("\0")
        found = self.ask("kv/range", key=everything, range_end=everything, sort_target="CREATE", sort_order="ASCEND")
        keys = [
            {"key": from_base64(each["key"]), "value": from_base64(each.get("value", "")), "expires": "lease" in each}
            for each in found.get("kvs", ())
        ]
        return [each for each in keys if f"/{self.run_id}/" in each["key"]]

    def restore(self, copy: list[dict[str, Any]]) -> None:
        for each in self.copy():
            self.ask("kv/deleterange", key=to_base64(each["key"]))

        lease = self.ask("lease/grant", TTL=HOUR)["ID"]
        for each in copy:
            pair = {"key": to_base64(each["key"]), "value": to_base64(each["value"])}
            self.ask("kv/put", **pair, lease=lease if each["expires"] else 0)


class EtcdV2:
    backend = "rdzv-etcd-v2"

    def __init__(self, endpoint: str, run_id: str) -> None:
        self.endpoint, self.run_id, self.options = endpoint, run_id, {}

    def copy(self) -> dict[str, str]:
        copy = {}
        with urlopen(f"http://{self.endpoint}/v2/keys/?recursive=true") as answer:
            nodes = [json.load(answer)["node"]]
        for node in nodes:
            nodes += node.get("nodes", ())
            if "value" in node and f"{self.run_id}/" in f"{node['key']}/":
                copy[node["key"]] = node["value"]
        return copy

    def restore(self, copy: dict[str, str]) -> None:
        for key in self.copy():
            urlopen(Request(f"http://{self.endpoint}/v2/keys{key}", method="DELETE")).close()
        for key, value in copy.items():
            form = urlencode({"value": value}).encode()
            urlopen(Request(f"http://{self.endpoint}/v2/keys{key}", form, method="PUT")).close()


class Files:
    """A store in a folder of its own."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(parents=True)

    def copy(self) -> dict[str, str | None]:
        """A folder has the value None."""
        paths = sorted(self.folder.rglob("*"))
        assert not any(path.is_symlink() for path in paths)
        return {
            str(path.relative_to(self.folder)): None if path.is_dir() else path.read_bytes().decode("latin-1")
            for path in paths
        }

    def restore(self, copy: dict[str, str | None]) -> None:
        for name, content in copy.items():
            if content is None:
                (self.folder / name).mkdir()
            else:
                (self.folder / name).write_bytes(content.encode("latin-1"))


class Folder(Files):
    backend = "folder"

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.endpoint, self.options = str(folder), {}


class C10dFile(Files):
    backend = "rdzv-c10d"

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.endpoint, self.options = str(folder / "store"), {"store_type": "file"}


class Kubernetes:
    backend = "k8s"

    def __init__(self, server: ApiServer) -> None:
        self.namespace = Namespace(server)
        self.endpoint = f"k8s://{server.endpoint}/{self.namespace.name}"
        self.options = {"service_account": str(self.namespace.account())}

    def copy(self) -> list[dict[str, Any]]:
        """Of the metadata, it keeps what a client sets."""
        leases = self.namespace.ask("GET", self.namespace.leases)["items"]
        kept = ("name", "labels", "annotations")
        return [
            {"metadata": {key: value for key, value in lease["metadata"].items() if key in kept}, "spec": lease["spec"]}
            for lease in leases
        ]

    def restore(self, copy: list[dict[str, Any]]) -> None:
        for lease in copy:
            self.namespace.ask("POST", self.namespace.leases, lease)
