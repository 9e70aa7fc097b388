"""Several hosts on one machine: network namespaces, joined by a bridge in a namespace of its own.

Each host has a real address, a name, and a hosts file that knows all names. As on Debian, a host's own name leads to
127.0.1.1 there.

The user's own network may have the same addresses. So the thread that enters a :class:`Lan` moves to the bridge's
namespace, where it reaches only a new loopback. What it starts stays there too, unless it enters a host.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.jobs.fork_server import HOST, begin_like_a_command, enter_network, move_to

__all__ = ["Host", "Lan"]


def ip(*arguments: str, within: str = "") -> None:
    """Run ``ip``, in a namespace if one is given."""
    subprocess.run(["ip", *(["-n", within] if within else []), *arguments], check=True, timeout=30)


@contextmanager
def in_namespace(name: str) -> Iterator[None]:
    """Move this thread to a network namespace, and back."""
    with open("/proc/thread-self/ns/net") as home:
        enter_network(f"/run/netns/{name}")
        try:
            yield
        finally:
            enter_network(f"/proc/self/fd/{home.fileno()}")


def _with_prefix(address: str) -> list[str]:
    return [f"{address}/64", "nodad"] if ":" in address else [f"{address}/24"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """One host, whose network card is called eth0."""

    name: str
    address: str
    namespace: str
    names: Path
    """Its hosts file."""

    @property
    def environment(self) -> dict[str, str]:
        """Lets a launcher start on this host. Gloo takes the address of the host's name if it is not told better."""
        return {HOST: f"/run/netns/{self.namespace}:{self.names}:{self.name}", "GLOO_SOCKET_IFNAME": "eth0"}

    def start(self, *command: str | Path) -> subprocess.Popen[str]:
        """Start a program on this host, with a pipe for its output."""

        def begin() -> None:
            move_to(self.environment[HOST])
            begin_like_a_command()

        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, preexec_fn=begin)

    @contextmanager
    def serve(self, module: str) -> Iterator[str]:
        """Run a development server on this host; yields the endpoint that it prints."""
        with self.start(sys.executable, "-m", module, "--host", self.address, "--port", "6379") as process:
            assert process.stdout is not None
            try:
                yield process.stdout.readline().removeprefix("ready at ").strip()
            finally:
                process.terminate()

    def add_own_address(self, address: str, card: str = "eth0") -> None:
        """Add an address to which this host's name leads too, but only here. A new card leads to no other host."""
        if card != "eth0":
            ip("link", "add", card, "up", "type", "bridge", within=self.namespace)
        ip("address", "add", "dev", card, *_with_prefix(address), within=self.namespace)
        with self.names.open("a") as names:
            names.write(f"{address} {self.name}\n")

    def let_through(self, *ports: str) -> None:
        """A firewall: TCP reaches only these ports of other hosts, and their answers come back."""
        for end in ("dport", "sport"):
            for port in ports:
                rule = ("ipproto", "tcp", end, port, "lookup", "main")
                ip("rule", "add", "priority", "10", *rule, within=self.namespace)
        ip("rule", "add", "priority", "20", "ipproto", "tcp", "unreachable", within=self.namespace)

    def listeners(self) -> set[str]:
        """The addresses and ports where programs on this host take connections."""
        return {here for here, _ in self._sockets("--listening")}

    def connections(self) -> list[tuple[str, str]]:
        """The connections of this host: its own address and port, and those of the other end."""
        return self._sockets("state", "established")

    def _sockets(self, *which: str) -> list[tuple[str, str]]:
        command = ["ip", "netns", "exec", self.namespace, "ss", "--no-header", "--tcp", "--numeric", *which]
        said = subprocess.run(command, check=True, timeout=30, capture_output=True, text=True).stdout
        plain = re.sub(r"\[::ffff:([\d.]+)\]", r"\1", said)  # an IPv4 connection of an IPv6 socket
        ends = (re.findall(r"\S+:(?:\d+|\*)", line) for line in plain.splitlines())
        return [(here, there) for here, there in ends]

    def drop(self, here: str, there: str) -> None:
        """Lose without a word what this host sends on one connection."""
        sport, dport = (end.rsplit(":", 1)[1] for end in (here, there))
        rule = ("ipproto", "tcp", "sport", sport, "dport", dport, "blackhole")
        ip("rule", "add", "priority", "5", *rule, within=self.namespace)


class Lan:
    """The hosts; use as a context manager. The address of each is ``prefix`` and its number."""

    def __init__(self, folder: Path, *names: str, prefix: str = "10.77.0.") -> None:
        self._switch = f"rdzv{os.getpid()}"
        self._folder = folder
        self._ends = ExitStack()
        self.hosts = {
            name: Host(
                name=name,
                address=f"{prefix}{number}",
                namespace=f"{self._switch}-{name}",
                names=folder / f"hosts-{name}",
            )
            for number, name in enumerate(names, start=1)
        }

    def __enter__(self) -> Lan:
        with ExitStack() as ends:
            self._add_namespace(self._switch, ends)
            ends.enter_context(in_namespace(self._switch))
            ip("link", "set", "lo", "up", within=self._switch)
            ip("link", "add", "bridge", "type", "bridge", within=self._switch)
            ip("link", "set", "bridge", "up", within=self._switch)
            for host in self.hosts.values():
                self._add_namespace(host.namespace, ends)
                cable = ("link", "add", host.name, "type", "veth", "peer", "name", "eth0", "netns", host.namespace)
                ip(*cable, within=self._switch)
                ip("link", "set", host.name, "master", "bridge", "up", within=self._switch)
                ip("address", "add", "dev", "eth0", *_with_prefix(host.address), within=host.namespace)
                ip("link", "set", "eth0", "up", within=host.namespace)
                ip("link", "set", "lo", "up", within=host.namespace)
            self.name(*self.hosts)
            self._ends = ends.pop_all()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._ends.close()

    def _add_namespace(self, name: str, ends: ExitStack) -> None:
        ip("netns", "add", name)
        ends.callback(ip, "netns", "delete", name)

    def add_management_network(self, server: Host) -> None:
        """Give each other host a default route to ``server`` by a second card. Nothing else leads there."""
        ip("link", "delete", "eth0", within=server.namespace)
        ip("address", "add", server.address, "dev", "lo", within=server.namespace)
        for number, host in enumerate(host for host in self.hosts.values() if host is not server):
            own, gateway = f"10.78.{number}.1", f"10.78.{number}.2"
            cable = ("link", "add", host.name, "type", "veth", "peer", "name", "eth1", "netns", host.namespace)
            ip(*cable, within=server.namespace)
            for card, address, namespace in ((host.name, gateway, server.namespace), ("eth1", own, host.namespace)):
                ip("address", "add", f"{address}/24", "dev", card, within=namespace)
                ip("link", "set", card, "up", within=namespace)
            for target in ("default", server.address):
                ip("route", "add", target, "via", gateway, within=host.namespace)
            ip("rule", "add", "ipproto", "udp", "dport", "53", "unreachable", within=host.namespace)  # it has no DNS

    def name(self, *names: str, as_debian: bool = True) -> None:
        """Let all hosts know these names, and no others. Without ``as_debian``, each also knows its real address."""
        for host in self.hosts.values():
            known = {name: self.hosts[name].address for name in names}
            if not as_debian:
                known[host.name] = host.address
            elif host.name in known:
                known[host.name] = "127.0.1.1"
            host.names.write_text("".join(f"{a} {n}\n" for n, a in {"localhost": "127.0.0.1", **known}.items()))

    def forget_connections(self, host: Host) -> None:
        """Do what a firewall does with a connection that was idle for too long: lose its packets without a word."""
        by_address = {host.address: host for host in self.hosts.values()}
        for here, there in host.connections():
            if peer := by_address.get(there.rsplit(":", 1)[0]):
                host.drop(here, there)
                peer.drop(there, here)

    def stall(self, host: Host, *, stalls: bool = True) -> None:
        """Let the switch lose all packets to and from a host, which does not notice it; or pass them on again."""
        ip("link", "set", host.name, *(["nomaster"] if stalls else ["master", "bridge"]), within=self._switch)

    def unplug(self, host: Host) -> None:
        """Pull the cable of a host."""
        ip("link", "set", host.name, "down", within=self._switch)

    def plug_in(self, host: Host) -> None:
        """Put it back."""
        ip("link", "set", host.name, "up", within=self._switch)
