"""The commands that change a run. Each asks first."""

from __future__ import annotations

import getpass
import os
import socket
import sys
from argparse import ArgumentParser, ArgumentTypeError, Namespace
from dataclasses import replace
from typing import Any

from rdzv_command.parser import Action, add_store_arguments
from rdzv_core.backend import CoordinationBackend
from rdzv_core.options import Option
from rdzv_core.runs import NodeOverview, Overview, look, open_run, rewrite, visible
from rdzv_core.text import clean, count_nodes, show_duration
from rdzv_engine.machine.overview import overview
from rdzv_engine.machine.record import common_minor
from rdzv_engine.machine.register import MOST_NAMES, Exclusion, Register
from rdzv_engine.machine.report import Notice
from rdzv_engine.machine.verdicts import room_to_drain
from rdzv_engine.runs.present import read_view

NOTICE = Option(
    name="notice",
    kind="duration",
    minimum=0,
    sentence="first give all workers this time to save their work, such as 60s",
)


def restart_command(parser: ArgumentParser) -> Action:
    """Declare ``rdzv restart``."""
    _add_arguments(parser)
    return _restart


def _restart(given: Namespace) -> None:
    with open_run(given.endpoint, given.run, given.backend) as handler:
        seen = look(handler.backend)
        if seen.state != "running":
            raise ValueError(seen.sentence)
        _confirm(given, f"Restart the workers of run '{given.run}' on {count_nodes(len(seen.nodes))}? {seen.sentence}")
        reason = f"{_who()} ran `rdzv restart`"
        # If it restarts already, or has ended, there is nothing to do.
        rewrite(handler.backend, lambda now: None if now.disturbed or now.closed else _restarting(now, seen, reason))
    _say(f"The workers of run '{given.run}' restart in a new round.")


def _restarting(register: Register, seen: Overview, reason: str) -> dict[str, Any]:
    all_at_work = all(node.state == "running" for node in seen.nodes if node.rank is not None)
    planned = register.planned or (all_at_work and not register.disturbed)
    return {"restart": True, "planned": planned, "reason": reason}


def drain_command(parser: ArgumentParser) -> Action:
    """Declare ``rdzv drain``."""
    _add_arguments(parser)
    parser.add_argument("node", metavar="NODE", type=clean, help="a host or a node id, as in `rdzv show`; or a pod")
    parser.add_argument("--reason", type=visible, help="why, for the logs of all nodes")
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--notice", metavar="TIME", type=_notice, help=NOTICE.sentence)
    either.add_argument("--undo", action="store_true", help="let it join again")
    return _drain


def _notice(text: str) -> float:
    try:
        return float(NOTICE.read(text))
    except ValueError as error:
        raise ArgumentTypeError(error) from None


def _drain(given: Namespace) -> None:
    with open_run(given.endpoint, given.run, given.backend) as handler:
        seen = look(handler.backend)
        if seen.state not in ("running", "restarting", "lost"):
            raise ValueError(seen.sentence)
        given.node = _completed(given.node, seen.kept_out if given.undo else seen.nodes)
        if given.undo:
            drained = [node.node_id or node.host for node in _on(given.node, seen.kept_out) if node.state == "drained"]
            if not drained:
                raise ValueError(f"Run '{given.run}' does not keep '{given.node}' out.")
            rewrite(handler.backend, lambda now: {"drained": _drained_except(now, *drained)})
            _say(f"'{given.node}' may join run '{given.run}' again. Start its launcher if it has exited.")
            return
        theirs = _on(given.node, seen.nodes)
        if not theirs:
            hosts = ", ".join(sorted({node.host for node in seen.nodes if node.host})) or "none"
            raise ValueError(f"Run '{given.run}' has no node '{given.node}'. Its hosts are: {hosts}.")
        what = f"Take '{given.node}' out of run '{given.run}', with {len(theirs)} of its {len(seen.nodes)} nodes?"
        _confirm(given, f"{what} {seen.sentence}")
        rewrite(handler.backend, lambda now: None if now.closed else _draining(now, handler.backend, given))
    if all(node.state != "running" for node in theirs):
        effect = "It runs no workers, so none restart."
    elif given.notice and seen.state == "running":
        effect = f"All workers get {show_duration(given.notice)} to save, and then restart without it."
    else:
        effect = "The workers restart without it."
    _say(f"'{given.node}' leaves run '{given.run}', and is kept out until `rdzv drain --undo`. {effect}")


def _draining(register: Register, backend: CoordinationBackend, given: Namespace) -> dict[str, Any]:
    view = read_view(backend)  # a spare may have become a member
    others = room_to_drain(replace(register, drained=_drained_except(register, given.node)), view)
    if others is None:
        raise ValueError(f"Run '{given.run}' keeps {MOST_NAMES} hosts out already. --undo lets one join again.")
    reason = f"{_who()} ran `rdzv drain`" + (f" ({given.reason[:200]})" if given.reason else "")
    changes: dict[str, Any] = {"drained": {**others, given.node: Exclusion(reason=reason)}}
    seen = overview(view)
    member = next((node for node in _on(given.node, seen.nodes) if node.state == "running"), None)
    if member is None:
        return changes
    reason = f"{member.host} leaves: {reason}"
    if not given.notice or register.disturbed:
        return changes | _restarting(register, seen, reason)
    if common_minor(view.records) < 1:
        raise ValueError(
            f"Run '{given.run}' has nodes of an older version, which cannot pass a notice on. Omit --notice."
        )
    if register.notice is not None:  # the workers are saving already
        return changes
    return changes | {"notice": Notice(seconds=given.notice, reason=reason), "reason": reason}


def _drained_except(register: Register, *names: str) -> dict[str, Exclusion]:
    return {name: why for name, why in register.drained.items() if name not in names}


def _completed(name: str, nodes: tuple[NodeOverview, ...]) -> str:
    """Turn the name of a pod into the id of its one node, ``NAME-SUFFIX``. Other names stay as they are."""
    ids = [node.node_id for node in nodes if node.state != "lost" and node.node_id.rpartition("-")[0] == name]
    return ids[0] if name and len(ids) == 1 and not _on(name, nodes) else name


def _on(name: str, nodes: tuple[NodeOverview, ...]) -> list[NodeOverview]:
    """The nodes on a host, or the one with this id."""
    return [node for node in nodes if name and name in (node.host, node.node_id)]


def close_command(parser: ArgumentParser) -> Action:
    """Declare ``rdzv close``."""
    _add_arguments(parser)
    return _close


def _close(given: Namespace) -> None:
    with open_run(given.endpoint, given.run, given.backend) as handler:
        seen = look(handler.backend)
        if seen.state in ("unknown", "ended", "unfit") or (
            seen.state == "closed" and all(n.state != "waiting" for n in seen.nodes)
        ):
            raise ValueError(seen.sentence)
        _confirm(given, f"End run '{given.run}' on {count_nodes(len(seen.nodes))}? {seen.sentence}")
        handler.set_closed(f"closed by {_who()} with `rdzv close`")
        handler.leave("`rdzv close` has finished")
    _say(
        f"Run '{given.run}' is closed. Its workers get exit_timeout (20 s by default) to end by themselves, and are "
        "then stopped."
    )


def free_command(parser: ArgumentParser) -> Action:
    """Declare ``rdzv free``."""
    _add_arguments(parser)
    return _free


def _free(given: Namespace) -> None:
    with open_run(given.endpoint, given.run, given.backend) as handler:
        seen = look(handler.backend)
        _confirm(given, f"Delete what the store holds of run '{given.run}'? {seen.sentence}")
        handler.backend.forget()
    _say(f"Run '{given.run}' and its history are deleted.")


def _say(text: str) -> None:
    sys.stdout.write(f"{visible(text)}\n")


def _add_arguments(parser: ArgumentParser) -> None:
    add_store_arguments(parser, run=True)
    parser.add_argument("--yes", action="store_true", help="do not ask")


def _who() -> str:
    try:
        user = getpass.getuser()
    except (KeyError, OSError):  # a container may have no name for it
        user = f"user {os.getuid()}"
    return f"{user}@{socket.gethostname()}"


def _confirm(given: Namespace, question: str) -> None:
    """Ask the user, and end the command unless the answer is yes."""
    if given.yes:
        return
    if not sys.stdin.isatty():
        raise ValueError("This needs a yes, and there is no terminal to ask on: add --yes.")
    try:
        agreed = input(f"{question} [y/N] ").strip().lower() in ("y", "yes")
    except EOFError:  # Ctrl-D
        sys.stdout.write("\n")
        agreed = False
    if not agreed:
        raise SystemExit(1)
