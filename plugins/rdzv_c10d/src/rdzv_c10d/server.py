"""Hosts a store in a process of its own: for a laptop or a test, or if the store must outlive every node.

Run ``python -m rdzv_c10d.server HOST:PORT``, and give ``HOST:PORT`` to all nodes as endpoint.
"""

from __future__ import annotations

import argparse
import errno
import signal
import sys
import time
from pathlib import Path
from typing import NoReturn

from rdzv_core.endpoint import Address, parse_endpoint
from rdzv_core.kit.servers import ProgramServer
from rdzv_core.text import clean

from .detection import Machine, check_host
from .hosted import host_store
from .target import DEFAULT_PORT, without_scheme

__all__ = ["C10dServer", "main"]

_READY = "ready at "
_ALL = ("0.0.0.0", "::")  # noqa: S104 - the user must ask for it


class C10dServer(ProgramServer):
    """A TCPStore that ends with this process.

    After :meth:`kill` or :meth:`stop`, :meth:`start` starts an empty one on the same port.

    Args:
        host: Where to listen; an address of this machine.
        port: The port; 0 for a free one.
    """

    kind = "c10d"
    start_timeout = 60.0  # it imports torch

    def __init__(self, *, host: str = "127.0.0.1", port: int = 0) -> None:
        super().__init__(binary=Path(sys.executable), host=host, port=port)

    @property
    def endpoint(self) -> str:
        """The value for ``--rdzv-endpoint``."""
        return str(Address(host=self.host, port=self.port))

    def program_arguments(self, folder: Path) -> list[str]:  # noqa: ARG002 - it has no files
        """Return the arguments that let Python run this module."""
        return ["-m", "rdzv_c10d.server", self.endpoint]

    def is_program_ready(self, said: str) -> bool:
        """Return whether the program has said that it listens."""
        return _READY in said


def main(arguments: list[str] | None = None) -> int:
    """Host a store until SIGINT or SIGTERM. Prints ``ready at HOST:PORT`` when it is up.

    Returns:
        The exit status: 0, or 1 if the store could not be hosted.
    """
    endpoint = _parse_arguments(arguments)
    previous_handler = signal.signal(signal.SIGTERM, signal.default_int_handler)  # SIGTERM now acts like Ctrl-C
    try:
        _serve(_own_address(endpoint))
    except KeyboardInterrupt:
        return 0
    except ValueError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    finally:
        signal.signal(signal.SIGTERM, previous_handler)


def _serve(address: Address) -> NoReturn:
    try:
        _store, address, _ = host_store(address)  # the variable keeps the store alive
    except OSError as error:
        # C10dServer recognizes a taken port by the words "in use" in this program's output.
        reason = "the port is in use" if error.errno == errno.EADDRINUSE else error.strerror
        raise ValueError(f"Cannot host a store at {address}: {reason}. Choose another port.") from error

    sys.stdout.write(f"{_READY}{address}\n")
    sys.stdout.flush()

    # signal.pause() would miss a signal that comes just before the call, or that reaches one of torch's threads.
    while True:
        time.sleep(0.2)  # SIGINT and SIGTERM raise KeyboardInterrupt here


def _parse_arguments(arguments: list[str] | None) -> str:
    """Return the endpoint on the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m rdzv_c10d.server",
        description="Host a TCPStore until this program ends. Nothing is saved.",
    )
    parser.add_argument(
        "endpoint",
        nargs="?",
        metavar="HOST:PORT",
        help=f"the address that the nodes get as --rdzv-endpoint (default port: {DEFAULT_PORT})",
    )
    parser.add_argument("--host", help="an address of this machine (default: 127.0.0.1)")
    parser.add_argument("--port", type=int, help="the port (default: a free one)")
    given = parser.parse_args(arguments)

    if given.endpoint is None:  # the other form: --host and --port, each with a default
        host = clean(given.host or "") or "127.0.0.1"
        return str(Address(host=host, port=given.port or 0))
    if given.host is not None or given.port is not None:
        parser.error("give either HOST:PORT, or --host and --port")
    return str(given.endpoint)


def _own_address(text: str) -> Address:
    """Parse an endpoint.

    Raises:
        ValueError: It is malformed, or an address of another machine, at which nobody would find the store.
    """
    address = parse_endpoint(without_scheme(text), default_port=DEFAULT_PORT).addresses[0]
    check = check_host(address.host, Machine())
    if address.host not in _ALL and not check.may_host:
        raise ValueError(
            f"Cannot host a store at {address}: {check.reason}. Give an address of this machine, or {_ALL[0]} for all "
            "of them."
        )
    return address


if __name__ == "__main__":
    sys.exit(main())
