"""Runs the checks of a store, each after those that it depends on."""

from __future__ import annotations

from collections.abc import Iterator

from rdzv_command.doctor.launcher import check_system, check_torch
from rdzv_command.doctor.network import check_address, check_names, check_ports
from rdzv_command.doctor.store import check_access, check_latency, check_round_trip, check_run_key, check_server
from rdzv_core.backend import Finding
from rdzv_core.errors import RendezvousError
from rdzv_core.options.key_file import describe_public_key
from rdzv_engine.for_command import DynamicRendezvousHandler


def diagnose(handler: DynamicRendezvousHandler, nodes: int, local_addr: str | None = None) -> Iterator[Finding]:
    """Check the store of ``handler``, whose run must be a new one. Stops at the first check that fails.

    Args:
        handler: Its node does not join.
        nodes: The number of nodes in the job.
        local_addr: The address of this node; None to find it as a job does.
    """
    backend = handler.backend
    endpoint = handler.endpoint
    has_key = bool(handler.options["run_key"] or handler.options["run_key_file"])

    # Each check is a name for its errors, and a generator, which runs only when the loop comes to it.
    # "address" comes before "access": slow DNS may make torch's calls fail, and the user should see that cause first.
    checks = (
        ("name", check_names(endpoint)),
        ("port", check_ports(endpoint, backend)),
        ("address", check_address(handler, nodes, local_addr)),
        ("access", check_access(backend)),
        ("server", check_server(backend, nodes)),
        ("torch", check_torch(handler.options)),
        ("system", check_system()),
        ("run key", check_run_key(endpoint, handler.local_addr, has_key, describe_public_key(handler.options))),
        ("latency", check_latency(backend)),
        ("round trip", check_round_trip(backend)),
    )
    for check, findings in checks:
        has_failed = False
        try:
            for finding in findings:
                has_failed |= finding.level == "failure"
                yield finding
        except RendezvousError as error:
            has_failed = True
            yield Finding(level="failure", check=check, text=str(error))

        if has_failed:
            return  # the later checks would only repeat this fault
