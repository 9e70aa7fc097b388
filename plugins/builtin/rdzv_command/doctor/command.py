"""The command ``rdzv doctor``. Its checks are in :mod:`rdzv_core.command.doctor`."""

from __future__ import annotations

import secrets
import sys
from argparse import ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Iterator
from dataclasses import asdict
from time import monotonic, sleep

from rdzv_command.doctor import diagnose, torchrun
from rdzv_command.doctor.capacity import check_capacity
from rdzv_command.doctor.network import address_of, check_host_name
from rdzv_command.doctor.paths import check_paths
from rdzv_command.parser import Action, add_store_arguments
from rdzv_command.screen import print_json
from rdzv_core.backend import CoordinationBackend, Finding
from rdzv_core.errors import RendezvousError, visible
from rdzv_core.kit.interfaces import outer_address
from rdzv_core.options import HANDLER_OPTIONS, read_options
from rdzv_core.runs import open_run
from rdzv_core.text import clean, show

WORKERS = 8
"""Workers per node, unless the user says: most machines for training have eight GPUs."""


def doctor_command(parser: ArgumentParser) -> Action:
    """Declare ``rdzv doctor``."""
    add_store_arguments(parser, json=True)
    add = parser.add_argument
    add("--nodes", type=_count, default=2, metavar="N", help="number of nodes in the job (default: %(default)s)")
    add("--nproc-per-node", type=_count, default=WORKERS, metavar="N", help="workers per node (default: %(default)s)")
    add("--local-addr", type=clean, metavar="ADDRESS", help="the address of this node, as for torchrun")
    add("--bootstrap-ports", metavar="FIRST-LAST", help="the ports of a job (default: RDZV_BOOTSTRAP_PORTS, or any)")
    add(
        "--peer",
        nargs="?",
        const="",
        type=clean,
        metavar="NAME",
        help="also test connections to and from a second node that runs the same command; NAME identifies the pair",
    )
    add("--wait", type=_count, default=300, metavar="SECONDS", help="time to wait for the peer (default: %(default)s)")
    return _doctor


def _count(text: str) -> int:
    if not clean(text).isdecimal() or int(clean(text)) < 1:
        raise ArgumentTypeError(f"{show(text)} is not a whole number above 0")
    return int(clean(text))


def _doctor(given: Namespace) -> int:
    found = []
    for finding in _examine(given):
        found.append(finding)
        if not given.json:
            sys.stdout.write(f"{finding.level:<8} {finding.check:<11} {visible(finding.text)}\n")
            sys.stdout.write(f"{'':<20} {visible(finding.advice)}\n" if finding.advice else "")
            sys.stdout.flush()
    failed = {finding.check for finding in found if finding.level == "failure"}
    can_meet = failed <= {torchrun.CHECK}
    if given.json:
        print_json([asdict(finding) for finding in found])
    else:
        if given.peer is None and can_meet:
            sys.stdout.write("\nThe paths to other nodes were not tested: run this command with --peer on two nodes.")
        but = ", but not with this torchrun" if failed else ""
        sys.stdout.write(f"\nNodes can meet here{but}.\n" if can_meet else "\nNodes cannot meet here.\n")
    return int(bool(failed))


def _examine(given: Namespace) -> Iterator[Finding]:
    config = {"bootstrap_ports": given.bootstrap_ports} if given.bootstrap_ports else {}
    ports = read_options(HANDLER_OPTIONS, config=config, environ={})["bootstrap_ports"]
    if not (given.endpoint or given.backend or given.json):  # open_run() then asks for an endpoint
        yield from torchrun.check_installed_backends()
        if own := given.local_addr or outer_address():
            yield from check_host_name(own, is_typed=bool(given.local_addr))
    run_id = f"doctor-{secrets.token_hex(8)}"
    with open_run(given.endpoint, run_id, given.backend, nodes=given.nodes, hosts=True) as handler:
        ports = ports or handler.options["bootstrap_ports"]
        if given.peer is not None:
            _await_store(handler.backend, given.wait)
        has_failed = False
        for finding in diagnose(handler, given.nodes, given.local_addr):
            has_failed |= finding.level == "failure"
            yield finding
        yield from check_capacity(given.nodes, given.nproc_per_node, ports)
        if given.peer is not None and not has_failed:
            for finding in _check_peer(given, address_of(handler, given.nodes, given.local_addr), ports):
                has_failed |= finding.level == "failure"
                yield finding
    if not has_failed:  # last: it may take long, and a peer must not wait for it
        yield from torchrun.check_torchrun(handler.get_backend())


def _await_store(backend: CoordinationBackend, seconds: float) -> None:
    """The other node may be the one that hosts the store."""
    deadline, has_said = monotonic() + seconds, False
    while monotonic() < deadline:
        try:
            backend.get_state()
            return
        except RendezvousError as error:
            if getattr(error, "permanent", True):
                return  # the checks say why
            if not has_said:
                sys.stderr.write(f"Waiting up to {seconds} s for the backend. {error}\n")
            has_said = True
        sleep(0.5)


def _check_peer(given: Namespace, address: str, ports: range | None) -> Iterator[Finding]:
    sys.stderr.write(f"Waiting up to {given.wait} s for the same command on a second node.\n")
    try:
        with open_run(given.endpoint, f"doctor-peer-{given.peer}", given.backend, nodes=2) as shared:
            yield from check_paths(shared.backend, address, ports, given.wait)
    except RendezvousError as error:
        yield Finding(level="failure", check="path", text=str(error))
