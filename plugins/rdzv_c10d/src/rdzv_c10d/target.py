"""The endpoint of the store, checked, and the options for hosting it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from rdzv_core.endpoint import Address, Endpoint, is_loopback, parse_endpoint
from rdzv_core.text import clean

DEFAULT_PORT = 29400
"""The same as torch's."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """Where the store of a run is, and who hosts it."""

    endpoint: Endpoint
    is_host: bool | None = None
    """Whether this node hosts the store; None to find out."""
    failover_timeout: float = 3.0
    use_libuv: bool | None = None
    max_nodes: int = 1
    opens_localhost: bool = False
    """The endpoint is ``localhost``, but nodes on other machines may come, by another address of this one."""
    may_be_translated: bool = False
    """The endpoint may lead to this node although its machine lacks that address, as a Service or a NAT does."""

    @property
    def addresses(self) -> tuple[Address, ...]:
        """The addresses of the store, in order of preference."""
        return self.endpoint.addresses

    def __str__(self) -> str:
        return str(self.endpoint)


def without_scheme(text: str) -> str:
    """An endpoint or a path as it was meant: cleaned, and without the ``c10d://`` that the command ``rdzv`` takes."""
    # Each address of a list may have the scheme: "c10d://a:1,rdzv-c10d://b:2" becomes "a:1,b:2".
    return re.sub(r"(?i)(^|,)\s*(rdzv-)?c10d://", r"\1", clean(text))


def is_localhost(host: str) -> bool:
    """Whether this is the name ``localhost``, in any spelling."""
    return host.lower().rstrip(".") == "localhost"


def target_of(text: str, max_nodes: int, options: Mapping[str, Any], local_addr: str | None = None) -> Target:
    """Parse an endpoint.

    A single node needs none, and gets a free port. Several nodes need an address and a port that all of them know.

    Raises:
        ValueError: The endpoint is malformed, or does not work for so many nodes.
    """
    text = without_scheme(text)
    if not text and max_nodes > 1:
        raise ValueError(
            f"The rendezvous endpoint is empty, so each of up to {max_nodes} nodes would wait on its own machine. Give "
            f"all of them the address of one node: --rdzv-endpoint=HOST:{DEFAULT_PORT}. Is a variable unset?"
        )

    endpoint = parse_endpoint(text, default_port=DEFAULT_PORT, allow_list=True, allow_empty=True)
    if max_nodes == 1 and endpoint.is_loopback:
        # No other node needs to know the port. So parse again, with port 0 (any free one) as the default.
        endpoint = parse_endpoint(text, default_port=0, allow_list=True, allow_empty=True)
    elif any(address.port == 0 for address in endpoint.addresses):
        raise ValueError(
            f"The rendezvous endpoint '{endpoint}' has port 0, which means any free port; the other nodes could not "
            f"know which. Give a port, such as {DEFAULT_PORT}."
        )
    if len(set(endpoint.addresses)) < len(endpoint.addresses):
        raise ValueError(f"The rendezvous endpoint '{endpoint}' lists an address twice.")

    # With a loopback endpoint, may nodes on other machines join? The user forbids that with an address such as
    # 127.0.0.1. The name localhost allows it. If --local-addr is given, it decides in place of the endpoint.
    if local_addr:
        allows_other_machines = not is_loopback(local_addr)
    else:
        allows_other_machines = is_localhost(endpoint.host)
    is_loopback_for_several = max_nodes > 1 and endpoint.is_loopback
    return Target(
        endpoint=endpoint,
        is_host=options["is_host"],
        failover_timeout=options["failover_timeout"],
        use_libuv=options["use_libuv"],
        max_nodes=max_nodes,
        opens_localhost=is_loopback_for_several and allows_other_machines,
    )
