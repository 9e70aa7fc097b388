"""The master that a launcher has typed: which machine that is, and who still dials it."""

from __future__ import annotations

import logging
import re
import selectors
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from ipaddress import ip_address

from rdzv_core.endpoint import Address, is_loopback
from rdzv_core.kit.interfaces import (
    interface_addresses,
    interface_of,
    is_on_link,
    is_service_address,
    outer_address,
    source_address,
)
from rdzv_core.text import clean

logger = logging.getLogger("rdzv_core.torchrun")

DEFAULT_PORT = 29400
"""That of torch's ``c10d``. Its ``static`` always has one."""

_ALIKE_IN_ALL_JOBS = re.compile(r"algo-[0-9]+")
"""SageMaker's names for the hosts of a job."""

_LOCAL_BRIDGES = re.compile(r"docker|br-[0-9a-f]{12}|podman|cni|virbr|lxcbr|lxdbr")
"""How the bridges for containers and virtual machines are named. Each has the same address on many machines."""


@dataclass(frozen=True, kw_only=True)
class Master:
    """A typed endpoint, resolved."""

    typed: str
    port: int
    name: str = ""
    """Empty if an address was typed, or if it ``is_local``."""
    addresses: tuple[str, ...] = ()
    """Those by which other machines reach it; none if the name is not known yet."""
    is_local: bool = False
    """The name tells no job from another, as ``localhost`` does."""

    @classmethod
    def read(cls, endpoint: str) -> Master:
        """Take ``HOST:PORT`` as torch does."""
        typed = clean(endpoint)
        found = re.fullmatch(r"(.*?)(?::([0-9]{1,5}))?", typed) if not _is_address(typed) else None
        host, port = (found[1], int(found[2] or 0)) if found else (typed, 0)
        host, port = host.strip("[]").lower().rstrip("."), port or DEFAULT_PORT
        if _ALIKE_IN_ALL_JOBS.fullmatch(host):
            return cls(typed=host, port=port, is_local=True)
        if means_this_machine(host):
            return cls(typed=host, port=port, addresses=_own_addresses(), is_local=True)
        if _is_address(host):
            return cls(typed=host, port=port, addresses=(str(ip_address(host)),))
        addresses = _resolve(host)
        if any(map(is_loopback, addresses)):  # Debian gives a machine 127.0.1.1 for its own name
            addresses = _own_addresses()
        return cls(typed=host, port=port, name=host, addresses=addresses)

    @property
    def short_name(self) -> str:
        """The typed address, or the first part of the typed name. Empty if it ``is_local``.

        It asks no DNS, because equal text must give an equal run id on all nodes.
        """
        if self.name or self.is_local:
            return self.name.partition(".")[0]
        return self.addresses[0]

    def find_spellings(self) -> list[str]:
        """Return each :attr:`short_name` that nodes of one job may have for this master. Addresses come first."""
        if self.is_local:
            return []
        if self.name:
            is_debians_own_name = any(map(is_loopback, _resolve(self.typed)))
            return [*(_addresses_without_bridges() if is_debians_own_name else self.addresses), self.short_name]

        name = self.typed
        with suppress(OSError):
            name = socket.gethostbyaddr(self.typed)[0].lower().partition(".")[0]
        return [*dict.fromkeys([self.short_name, name])]

    def find_own_address(self) -> str | None:
        """Return the address of the interface that leads to the typed host; None if others cannot use that."""
        ipv4_first = sorted(_resolve(self.typed), key=lambda address: ":" in address)
        for address in ipv4_first:
            with suppress(OSError):  # no route
                own = source_address(Address(host=address, port=self.port))
                needs_zone = ":" in own and ip_address(own).is_link_local
                may_be_translated = own == outer_address() and not is_on_link(address)  # as a public address is
                if not (is_loopback(own) or is_service_address(own) or needs_zone or may_be_translated):
                    return own
        return None

    @property
    def is_this_machine(self) -> bool:
        """Whether a connection to the typed host stays on this machine."""
        if means_this_machine(self.typed):
            return True
        addresses = _resolve(self.typed)
        return bool(addresses) and all(map(_is_own, addresses))


def means_this_machine(host: str) -> bool:
    """Whether a master with this host listens on the machine that has typed it."""
    return not host or is_loopback(host) or (_is_address(host) and ip_address(host).is_unspecified)


def _is_address(host: str) -> bool:
    with suppress(ValueError):
        return bool(ip_address(host).version)
    return False


def _resolve(host: str) -> tuple[str, ...]:
    with suppress(OSError, UnicodeError):
        return tuple(sorted({str(found[4][0]) for found in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)}))
    return ()


def _is_own(address: str) -> bool:
    with suppress(OSError), socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
        probe.bind((address, 0))
        return True
    return False


def _own_addresses() -> tuple[str, ...]:
    """Not those of all interfaces: a bridge for containers has the same one on each machine."""
    return tuple(filter(None, [outer_address()]))


def _addresses_without_bridges() -> list[str]:
    """A job that has typed the address of such a bridge may be a stranger on another machine."""
    interfaces = {address: interface_of(address) or "" for address in interface_addresses()}
    return [address for address, name in interfaces.items() if not _LOCAL_BRIDGES.match(name)]


@contextmanager
def watching_for_callers(master: Master) -> Iterator[None]:
    """If the master is this machine, listen at its port as torch would, and warn of a program that dials it."""
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        for address in {*master.addresses, *_resolve(master.typed or "localhost")}:
            with suppress(OSError):  # it is another machine's, or the port is in use
                family = socket.AF_INET6 if ":" in address else socket.AF_INET
                listener = stack.enter_context(socket.create_server((address, master.port), family=family))
                listener.setblocking(False)
                selector.register(listener, selectors.EVENT_READ, listener)
        if selector.get_map():
            stop, stopper = map(stack.enter_context, socket.socketpair())
            selector.register(stop, selectors.EVENT_READ)
            thread = threading.Thread(target=_turn_away, args=(selector, master), name="rdzv-master", daemon=True)
            thread.start()
            stack.callback(thread.join, 2.0)
            stack.callback(stopper.send, b"x")
        yield


def _turn_away(selector: selectors.BaseSelector, master: Master) -> None:
    """A script that only waits for the port to open sends nothing, and gets no warning."""
    has_warned = False
    while all(listeners := [key.data for key, _ in selector.select()]):
        for listener in listeners:
            with suppress(OSError):
                connection, peer = listener.accept()
                with connection:
                    connection.settimeout(0.5)
                    if not has_warned and connection.recv(1):
                        has_warned = True
                        logger.warning(
                            "A process on %s connects to %s:%d, the master address on the command line. With "
                            "RDZV_OVERRIDE, no TCPStore listens there. If it is a worker, let it use MASTER_ADDR and "
                            "MASTER_PORT, as env:// does. If it is a launcher, set RDZV_OVERRIDE for it too.",
                            *(peer[0], master.typed, master.port),
                        )
