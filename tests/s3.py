"""A real S3 server, and a link to it that can be slow, or can hold a request back."""

from __future__ import annotations

import asyncio
import json
import os
import re
import socket
import subprocess
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Protocol

import fsspec
import fsspec.asyn
import pytest

from rdzv_core.kit.servers import ProgramServer
from tests.conda import conda_program
from tests.jobs.fork_server import enter_network
from tests.jobs.lan import in_namespace, ip

KEY = "dummydummy"
NEEDS_S3 = [pytest.mark.needs_conda("minio"), pytest.mark.needs_namespaces]


def client_variables(port: int) -> dict[str, str]:
    """With these, a client looks nowhere else for a server or for credentials."""
    return {
        "AWS_ENDPOINT_URL": f"http://localhost:{port}",  # a client looks up a name in a further thread
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": KEY,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    }


class BucketServer(Protocol):
    """MinIO, or the server of another cloud. It runs within ``with``."""

    scheme: str
    host: str
    port: int

    def client_variables(self, port: int) -> dict[str, str]:
        """With these, a client looks nowhere else than at this local port for a server or for credentials."""

    def open_files(self) -> fsspec.AbstractFileSystem:
        """Return a client with all rights."""

    def restrict(self, bucket: OwnBucket, patch: pytest.MonkeyPatch, *, may_write: bool) -> None:
        """From now on, the product may list and read in this bucket, and perhaps write. It may not delete."""


class Minio(ProgramServer):
    kind = "minio"
    scheme = "s3"
    start_timeout = 120.0
    client_variables = staticmethod(client_variables)

    def __init__(self) -> None:
        super().__init__(binary=Path(conda_program("minio", "minio")))

    @property
    def endpoint(self) -> str:
        return f"{self.host}:{self.port}"

    def program_arguments(self, folder: Path) -> list[str]:
        return ["server", f"--address={self.endpoint}", f"--certs-dir={folder}/certs", str(folder / "data")]

    def program_environment(self) -> dict[str, str]:
        quiet = {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "MINIO_CI_CD": "on"}  # the last allows the root disk
        return {"MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": KEY, "HOME": str(self.folder), **quiet}

    def is_program_ready(self, said: str) -> bool:
        with suppress(OSError), closing(HTTPConnection(self.host, self.port, timeout=10)) as connection:
            connection.request("GET", "/minio/health/cluster")
            return "API:" in said and connection.getresponse().status == HTTPStatus.OK
        return False

    def open_files(self) -> fsspec.AbstractFileSystem:
        url = f"http://{self.endpoint}"
        return fsspec.filesystem("s3", endpoint_url=url, key=KEY, secret=KEY, use_listings_cache=False)

    def restrict(self, bucket: OwnBucket, patch: pytest.MonkeyPatch, *, may_write: bool) -> None:
        actions = ["s3:GetObject", "s3:ListBucket", *(["s3:PutObject"] if may_write else [])]
        resources = [f"arn:aws:s3:::{bucket.name}", f"arn:aws:s3:::{bucket.name}/*"]
        rule = {"Effect": "Allow", "Principal": "*", "Action": actions, "Resource": resources}
        policy = json.dumps({"Version": "2012-10-17", "Statement": [rule]})
        bucket.files.call_s3("put_bucket_policy", Bucket=bucket.name, Policy=policy)
        patch.setitem(fsspec.config.conf, "s3", {"anon": True})


class OwnBucket:
    """A new bucket, as its owner sees it. Paths are relative to :attr:`url`."""

    def __init__(self, server: BucketServer) -> None:
        self.server = server
        self.files = server.open_files()
        self.name = f"bucket-{uuid.uuid4().hex[:8]}"
        self.files.mkdir(self.name)
        self.url = f"{server.scheme}://{self.name}/run"

    def write(self, path: str, data: bytes = b"mine") -> None:
        self.files.pipe_file(f"{self.url}/{path}", data)

    def read(self, path: str) -> bytes:
        return self.files.cat_file(f"{self.url}/{path}")

    def list_objects(self) -> list[str]:
        return [key.removeprefix(f"{self.name}/run/") for key in self.files.find(self.url)]

    def list_complete_steps(self) -> list[int]:
        """Return the steps that have a mark of each rank, without the product's code."""
        worlds: dict[str, list[int]] = {}
        for path in self.list_objects():
            folder, _, mark = path.partition("/ranks-done/")
            if "-of-" in mark and "/" not in folder:
                worlds.setdefault(folder, []).append(int(mark.partition("-of-")[2]))
        return sorted(int(folder.split("-")[1]) for folder, seen in worlds.items() if len(seen) == seen[0])


class Link:
    """A proxy. In each direction, all its connections share ``rate`` bytes per second, if that is set."""

    def __init__(self, server: BucketServer, rate: float | None = None) -> None:
        self.rate = rate
        self.bytes = {"up": 0, "down": 0}
        self.is_holding = False
        self._server = server
        self._held: re.Pattern[bytes] | None = None
        self._released = threading.Event()
        self._free_at = {"up": 0.0, "down": 0.0}
        self._lock = threading.Lock()

        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**17)  # a slow link has short queues
        self._sockets = [self._listener]
        self.variables = server.client_variables(self._listener.getsockname()[1])
        threading.Thread(target=self._accept, daemon=True).start()

    def hold(self, pattern: str) -> None:
        """Until :meth:`release`, hold back each request that has this regular expression."""
        self._released.clear()
        self._held = re.compile(pattern.encode())

    def release(self) -> None:
        self._held = None
        self.is_holding = False
        self._released.set()

    def close(self) -> None:
        for each in list(self._sockets):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()
        self.release()

    def _accept(self) -> None:
        with suppress(OSError):  # it was closed
            while True:
                client, _ = self._listener.accept()
                try:
                    server = socket.create_connection((self._server.host, self._server.port))
                except OSError:
                    client.close()
                    continue
                self._sockets += [client, server]
                for source, target, way in ((client, server, "up"), (server, client, "down")):
                    threading.Thread(target=self._forward, args=(source, target, way), daemon=True).start()

    def _forward(self, source: socket.socket, target: socket.socket, way: str) -> None:
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(2**18):
                held = self._held
                if way == "up" and held and held.search(data):
                    self.is_holding = True
                    self._released.wait()
                time.sleep(self._take_turn(way, len(data)))
                target.sendall(data)
        for end in (source, target):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        source.close()  # unread data then resets the connection, as when a server dies

    def _take_turn(self, way: str, size: int) -> float:
        """Count these bytes, and return how long they must wait."""
        with self._lock:
            self.bytes[way] += size
            if self.rate is None:
                return 0.0
            now = time.monotonic()
            self._free_at[way] = max(self._free_at[way], now - 0.02) + size / self.rate  # a late thread may catch up
            return max(0.0, self._free_at[way] - now)


@contextmanager
def isolated_server(make_server: Callable[[], Any] = Minio) -> Iterator[Any]:
    """Start a server, and move this thread into a network that has only loopback. What it starts stays there."""
    name = f"rdzv-s3-{uuid.uuid4().hex[:8]}"
    subprocess.run(["ip", "netns", "add", name], check=True)
    try:
        ip("link", "set", "lo", "up", within=name)
        with in_namespace(name), make_server() as server, pytest.MonkeyPatch.context() as patch:
            variables = server.client_variables(server.port)
            for variable, value in variables.items():
                patch.setenv(variable, value)
            _configure_fsspec(variables, patch)
            fsspec.asyn.sync(fsspec.asyn.get_loop(), _move_loop, name)
            forget_clients(server.scheme)
            yield server
    finally:
        subprocess.run(["ip", "netns", "delete", name], check=True)


async def _move_loop(namespace: str) -> None:
    """fsspec keeps its one loop. With a second, the garbage collector could close a client in the wrong one."""
    enter_network(f"/run/netns/{namespace}")
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor())  # the old threads are in another network


def _configure_fsspec(variables: dict[str, str], patch: pytest.MonkeyPatch) -> None:
    """fsspec reads its own variables only when it is imported."""
    options_by_scheme: dict[str, Any] = {}
    fsspec.config.set_conf_env(options_by_scheme, variables)
    for scheme, options in options_by_scheme.items():
        patch.setitem(fsspec.config.conf, scheme, options)


def forget_clients(scheme: str = "s3") -> None:
    """fsspec keeps each client, which has read the environment only once."""
    fsspec.get_filesystem_class(scheme).clear_instance_cache()
