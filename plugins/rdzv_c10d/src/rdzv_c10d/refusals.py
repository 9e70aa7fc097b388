"""The errors of a store that cannot be reached, used or hosted: what each means, and what the user can do."""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterable, Mapping

from rdzv_core.endpoint import Address
from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.store_tls import describe_refusal

from .detection import HostCheck


def refusal_of_client(address: Address, error: RuntimeError) -> RendezvousConnectionError | None:
    """Return our error for torch's failure to create a client. None if there is nothing to add to torch's."""
    if tls_mismatch := describe_refusal(error):
        return RendezvousConnectionError(
            f"This node cannot use the store at {address}: {tls_mismatch}. All nodes need the same run key, "
            "store_tls and TORCH_TCPSTORE_TLS_*. If one has an older torch, set store_tls=off on all.",
            permanent=True,
            backend="c10d",
        )
    if "ping failed" in str(error).lower():  # torch's client has connected, but got a wrong answer to its first request
        return RendezvousConnectionError(
            f"The program at {address} is not a TCPStore. Choose another port for this job.", backend="c10d"
        )
    return None


def unreachable(
    run_id: str, errors: Mapping[Address, OSError], checks: Iterable[HostCheck], *, had_store: bool
) -> RendezvousConnectionError:
    """Return the error for addresses that do not answer. The ``checks`` say why this node does not host the store."""
    tried = "; ".join(f"{address}: {_explain_probe(address, error)}" for address, error in errors.items())

    # ``may_host`` is False if this node must not host, and None if DNS does not know the name. Leave out the latter,
    # since ``tried`` says that already.
    reasons = [check.reason for check in checks if check.may_host is False]
    distinct_reasons = dict.fromkeys(reasons)
    why_not_here = f" This node does not host it: {'; '.join(distinct_reasons)}." if distinct_reasons else ""
    if had_store:
        advice = "It was there before: the process that hosted it has ended, or its machine is down."
    else:
        advice = (
            "If no other node hosts it, set is_host=true on one of them (--rdzv-conf=is_host=true), or give the "
            "address of a node as endpoint."
        )

    failure = RendezvousConnectionError(
        f"Cannot reach the store of run '{run_id}' at {tried}.{why_not_here} {advice}", backend="c10d"
    )
    failure.__cause__ = next(iter(errors.values()))  # as if it were raised from the error of the first address
    return failure


def _explain_probe(address: Address, error: OSError) -> str:
    if isinstance(error, socket.gaierror):
        return f"DNS does not know '{address.host}' ({error.strerror})"
    if isinstance(error, TimeoutError):
        return "no answer, because the machine is down, a firewall drops the packets, or the address is wrong"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused, since nobody hosts a store there"
    return error.strerror or str(error)


def cannot_host(run_id: str, address: Address, error: OSError, *, must_host: bool) -> RendezvousConnectionError:
    """Return the error for an address at which this node cannot listen. ``must_host`` means ``is_host=true``."""
    if error.errno == errno.EADDRINUSE:
        why = "another program uses the port"
        advice = "Find it with 'ss -ltnp', or choose another port. If it is another node of this run, remove is_host."
    else:
        why = error.strerror or str(error)
        advice = "Choose another port, or an address of this machine."
    return RendezvousConnectionError(
        f"This node cannot host the store of run '{run_id}' at {address}: {why}. {advice}",
        permanent=must_host,  # a permanent error is not retried. Without is_host, another node may yet host the store
        backend="c10d",
    )
