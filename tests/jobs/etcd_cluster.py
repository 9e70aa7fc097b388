"""Three members of one etcd cluster on this machine, to be killed and brought back."""

from __future__ import annotations

import http.client
import json
import subprocess
import time
from pathlib import Path
from types import TracebackType

from rdzv_etcd import EtcdServer
from rdzv_etcd.server import _wheel_binary

from rdzv_core.kit.servers import _PortTakenError, free_port


class Cluster:
    """A cluster whose members die with the test."""

    def __init__(self, size: int = 3, binary: Path | None = None) -> None:
        self._size, self._binary = size, binary
        self._root: list[str] = []
        self._choose_ports()

    def _choose_ports(self) -> None:
        peers: list[int] = []
        while len(set(peers)) < self._size:
            peers.append(free_port())
        urls = [f"http://127.0.0.1:{port}" for port in dict.fromkeys(peers)]
        everybody = ",".join(f"m{n}={url}" for n, url in enumerate(urls))
        self.members = [
            EtcdServer(
                binary=self._binary,
                arguments=[
                    *("--name", f"m{n}", "--listen-peer-urls", url, "--initial-advertise-peer-urls", url),
                    *("--initial-cluster", everybody, "--initial-cluster-token", f"test-{peers[0]}"),
                ],
            )
            for n, url in enumerate(urls)
        ]

    def __enter__(self) -> Cluster:
        try:
            for member in self.members:
                member.launch()
            for member in self.members:
                member.wait_until_ready()
        except _PortTakenError:  # by another test, since it was chosen
            self.__exit__(None, None, None)
            self._choose_ports()
            return self.__enter__()
        except BaseException:
            self.__exit__(None, None, None)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for member in self.members:
            member.stop()

    @property
    def endpoint(self) -> str:
        """All members."""
        return ",".join(member.endpoint for member in self.members)

    def leader(self, within: float = 15.0) -> EtcdServer:
        """The member that leads, as soon as one does and a majority knows it."""
        deadline = time.monotonic() + within
        while True:
            for member in self.members:
                status = _status(member) if member.pid is not None else None
                if status and int(status.get("leader", 0)) == int(status["header"]["member_id"]):
                    return member
            assert time.monotonic() < deadline, "the cluster has no leader"
            time.sleep(0.02)

    def etcdctl(self, *arguments: str, typed: str = "") -> str:
        """Run a command as the administrator, and return its output."""
        options = [f"--endpoints={self.endpoint}", "--dial-timeout=60s", "--command-timeout=60s", *self._root]
        return subprocess.check_output(
            [_wheel_binary().with_name("etcdctl"), *options, *arguments], input=typed, text=True
        )

    def protect(self, user: str, password: str) -> None:
        """Turn authentication on."""
        self.etcdctl("user", "add", f"{user}:{password}")
        self.etcdctl("role", "add", "rdzv")
        self.etcdctl("role", "grant-permission", "rdzv", "readwrite", "--prefix=true", "rdzv/")
        self.etcdctl("user", "grant-role", user, "rdzv")
        self.etcdctl("user", "add", "root:root")
        self.etcdctl("auth", "enable")
        self._root = ["--user=root:root"]

    def move_leader(self) -> None:
        """Hand the lead to another member."""
        states = [member["Status"] for member in json.loads(self.etcdctl("endpoint", "status", "-w", "json"))]
        followers = {state["header"]["member_id"] for state in states} - {state.get("leader") for state in states}
        self.etcdctl("move-leader", f"{min(followers):x}")

    def kill_leader(self) -> float:
        """Kill the leader and wait for the next; answers when that was there, by ``time.monotonic``."""
        self.leader().kill()
        self.leader()
        return time.monotonic()


def _status(member: EtcdServer) -> dict | None:
    connection = http.client.HTTPConnection(member.host, member.port, timeout=1)
    try:
        connection.request("POST", "/v3/maintenance/status", "{}")
        return json.loads(connection.getresponse().read())
    except OSError, ValueError, http.client.HTTPException:
        return None
    finally:
        connection.close()
