"""The command ``rdzv doctor``. The other modules of this package have its checks."""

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

RETRY_PAUSE = 0.5
"""Seconds between two tries to reach a store that is not up yet."""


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
        const="",  # the NAME if --peer is given without one; without --peer, the value is None
        type=clean,
        metavar="NAME",
        help="also test connections to and from a second node that runs the same command; NAME identifies the pair",
    )
    add("--wait", type=_count, default=300, metavar="SECONDS", help="time to wait for the peer (default: %(default)s)")
    return _doctor


def _count(text: str) -> int:
    digits = clean(text)
    if not digits.isdecimal() or int(digits) < 1:
        raise ArgumentTypeError(f"{show(text)} is not a whole number above 0")
    return int(digits)


def _doctor(args: Namespace) -> int:
    """Run the checks and print their findings. Return the exit status: 1 if a check has failed."""
    findings = []
    for finding in _examine(args):
        findings.append(finding)
        if not args.json:
            _print_finding(finding)  # at once, because the next check may take seconds

    failed_checks = {finding.check for finding in findings if finding.level == "failure"}
    if args.json:
        print_json([asdict(finding) for finding in findings])
    else:
        _print_conclusion(failed_checks, has_peer=args.peer is not None)
    return 1 if failed_checks else 0


def _print_finding(finding: Finding) -> None:
    sys.stdout.write(f"{finding.level:<8} {finding.check:<11} {visible(finding.text)}\n")
    if finding.advice:
        sys.stdout.write(f"{'':<20} {visible(finding.advice)}\n")
    sys.stdout.flush()


def _print_conclusion(failed_checks: set[str], *, has_peer: bool) -> None:
    # A failure of torchrun alone does not keep nodes apart: a job may use another torchrun than that on PATH, or none.
    if any(check != torchrun.CHECK for check in failed_checks):
        sys.stdout.write("\nNodes cannot meet here.\n")
        return

    if not has_peer:
        sys.stdout.write("\nThe paths to other nodes were not tested: run this command with --peer on two nodes.")
    caveat = ", but not with this torchrun" if failed_checks else ""
    sys.stdout.write(f"\nNodes can meet here{caveat}.\n")


def _examine(args: Namespace) -> Iterator[Finding]:
    """Run the checks, and yield each finding as soon as it is there."""
    ports_from_argument = _parse_ports(args.bootstrap_ports)

    # If the user has named no backend, open_run() below raises, and asks for one. Before that, show the checks that
    # need no backend. With --json the error would discard their findings, so skip them.
    names_backend = args.endpoint or args.backend
    if not names_backend and not args.json:
        yield from _examine_machine(args.local_addr)

    has_failed = False
    run_id = f"doctor-{secrets.token_hex(8)}"  # the checks write, so they need a run of their own

    # hosts=True: if the backend's store runs in one of the nodes, this process may open it, as a node would.
    with open_run(args.endpoint, run_id, args.backend, nodes=args.nodes, hosts=True) as handler:
        ports = ports_from_argument or handler.options["bootstrap_ports"]
        if args.peer is not None:
            _await_store(handler.backend, args.wait)

        # diagnose() runs the checks of the store, and of this node's path to it.
        for finding in diagnose(handler, args.nodes, args.local_addr):
            has_failed |= finding.level == "failure"
            yield finding
        yield from check_capacity(args.nodes, args.nproc_per_node, ports)

        # The two nodes find each other through the backend, so skip their test if a check above has failed.
        if args.peer is not None and not has_failed:
            address = address_of(handler, args.nodes, args.local_addr)
            for finding in _check_peer(args, address, ports):
                has_failed |= finding.level == "failure"
                yield finding

    # torchrun is checked last, because starting it takes seconds, and the second node must not wait for that.
    if not has_failed:
        yield from torchrun.check_torchrun(handler.get_backend())


def _parse_ports(text: str | None) -> range | None:
    """Read ``--bootstrap-ports`` as a job reads its option of that name; None if it is not given."""
    config = {"bootstrap_ports": text} if text else {}
    ports: range | None = read_options(HANDLER_OPTIONS, config=config, environ={})["bootstrap_ports"]
    return ports


def _examine_machine(local_addr: str | None) -> Iterator[Finding]:
    yield from torchrun.check_installed_backends()
    if address := local_addr or outer_address():
        yield from check_host_name(address, is_typed=bool(local_addr))


def _await_store(backend: CoordinationBackend, seconds: float) -> None:
    """Wait until the store answers: the second node may host it, and start later. Later checks report any error."""
    deadline = monotonic() + seconds
    is_first_try = True
    while monotonic() < deadline:
        try:
            backend.get_state()
            return
        except RendezvousError as error:
            is_temporary = not getattr(error, "permanent", True)  # only a connection error can be temporary
            if not is_temporary:
                return  # waiting would not help
            if is_first_try:
                sys.stderr.write(f"Waiting up to {seconds} s for the backend. {error}\n")
        is_first_try = False
        sleep(RETRY_PAUSE)


def _check_peer(args: Namespace, address: str, ports: range | None) -> Iterator[Finding]:
    sys.stderr.write(f"Waiting up to {args.wait} s for the same command on a second node.\n")
    try:
        with open_run(args.endpoint, f"doctor-peer-{args.peer}", args.backend, nodes=2) as shared:
            yield from check_paths(shared.backend, address, ports, args.wait)
    except RendezvousError as error:
        yield Finding(level="failure", check="path", text=str(error))
