"""The commands that change a run. Each asks first."""

from __future__ import annotations

import getpass
import os
import socket
import sys
from argparse import ArgumentParser, ArgumentTypeError, Namespace

from rdzv_command.namesakes import find_successors, look_with_namesakes
from rdzv_command.parser import Action, add_store_arguments
from rdzv_command.screen import print_lines
from rdzv_core.backend import CoordinationBackend
from rdzv_core.options import Option
from rdzv_core.runs import NodeOverview, Overview, open_run, visible
from rdzv_core.text import clean, count_nodes, show_duration
from rdzv_engine.for_command import drain, nodes_named, restart, undo_drain

NOTICE = Option(
    name="notice",
    kind="duration",
    minimum=0,
    sentence="the time for all workers to save first, such as 60s; 0 for none",
)


def restart_command(parser: ArgumentParser) -> Action:
    """Declare ``rdzv restart``."""
    _add_arguments(parser)
    parser.add_argument("--notice", metavar="TIME", type=_notice, default=0.0, help=f"{NOTICE.sentence} (default: 0)")
    return _restart


def _restart(given: Namespace) -> None:
    with open_run(given.endpoint, given.run, given.backend) as handler:
        seen = _look_before_change(given, handler.backend)
        if seen.state != "running":
            raise ValueError(f"Nothing was restarted, because no round is running. {seen.sentence}")
        _confirm(given, f"Restart the workers of run '{given.run}' on {count_nodes(len(seen.nodes))}? {seen.sentence}")
        notice = restart(handler.backend, f"{_who()} ran `rdzv restart`", given.notice)
    first = f"get up to {show_duration(notice.seconds)} to save, and then " if notice else ""
    _say(f"The workers of run '{given.run}' {first}restart in a new round.")


def drain_command(parser: ArgumentParser) -> Action:
    """Declare ``rdzv drain``."""
    _add_arguments(parser)
    parser.add_argument("node", metavar="NODE", type=clean, help="a host or a node id, as in `rdzv show`; or a pod")
    parser.add_argument("--reason", type=visible, help="the reason, shown in the logs of all nodes")
    either = parser.add_mutually_exclusive_group()
    default = "the job's leave_notice, and up to 5 minutes for workers that are still saving"
    either.add_argument("--notice", metavar="TIME", type=_notice, help=f"{NOTICE.sentence} (default: {default})")
    either.add_argument("--undo", action="store_true", help="let the node join again")
    return _drain


def _notice(text: str) -> float:
    try:
        return float(NOTICE.read(text))
    except ValueError as error:
        raise ArgumentTypeError(error) from None


def _drain(given: Namespace) -> None:
    with open_run(given.endpoint, given.run, given.backend) as handler:
        seen = _look_before_change(given, handler.backend)
        if seen.state not in ("running", "restarting", "lost") and not (seen.state == "stopped" and seen.nodes):
            raise ValueError(f"Nothing was changed, because the run has no round. {seen.sentence}")
        given.node = _completed(given.node, seen.kept_out if given.undo else seen.nodes)
        if given.undo:
            drained = [
                node.node_id or node.host for node in nodes_named(given.node, seen.kept_out) if node.state == "drained"
            ]
            if not drained:
                raise ValueError(f"Run '{given.run}' has not drained '{given.node}'.")
            undo_drain(handler.backend, *drained)
            _say(f"'{given.node}' may join run '{given.run}' again. Start its launcher if it has exited.")
            return
        theirs = nodes_named(given.node, seen.nodes)
        if not theirs:
            hosts = ", ".join(sorted({node.host for node in seen.nodes if node.host})) or "none"
            raise ValueError(f"Run '{given.run}' has no node '{given.node}'. Its hosts are: {hosts}.")
        what = f"Take '{given.node}' out of run '{given.run}', with {len(theirs)} of its {len(seen.nodes)} nodes?"
        _confirm(given, f"{what} {seen.sentence}")
        reason = f"{_who()} ran `rdzv drain`" + (f" ({given.reason[:200]})" if given.reason else "")
        notice = drain(handler.backend, given.run, given.node, reason, given.notice)
    if all(node.state != "running" for node in theirs):
        effect = "It runs no workers, so none restart."
    elif notice is None:
        effect = "The workers restart without it."
    elif notice.soft:
        effect = f"All workers get {show_duration(notice.seconds)} to save, or up to 5 min while they write or pause."
    else:
        effect = f"All workers get up to {show_duration(notice.seconds)} to save, and then restart without it."
    _say(f"'{given.node}' leaves run '{given.run}', and is kept out until `rdzv drain --undo`. {effect}")


def _completed(name: str, nodes: tuple[NodeOverview, ...]) -> str:
    """Turn the name of a pod into the id of its one node, ``NAME-SUFFIX``. Other names stay as they are."""
    ids = [node.node_id for node in nodes if node.state != "lost" and node.node_id.rpartition("-")[0] == name]
    return ids[0] if name and len(ids) == 1 and not nodes_named(name, nodes) else name


def close_command(parser: ArgumentParser) -> Action:
    """Declare ``rdzv close``."""
    _add_arguments(parser)
    return _close


def _close(given: Namespace) -> None:
    with open_run(given.endpoint, given.run, given.backend) as handler:
        seen = _look_before_change(given, handler.backend)
        if seen.state in ("unknown", "ended", "unfit") or (
            seen.state == "closed" and all(n.state != "waiting" for n in seen.nodes)
        ):
            raise ValueError(seen.sentence)
        _confirm(given, f"End run '{given.run}' on {count_nodes(len(seen.nodes))}? {seen.sentence}")
        handler.set_closed(f"closed by {_who()} with `rdzv close`")
        handler.leave("`rdzv close` has finished")
    if seen.alive:
        effect = "Its workers get exit_timeout (20 s by default) to end by themselves, and are then stopped."
    else:
        effect = f"It had no live node. {seen.sentence}"
    _say(f"Run '{given.run}' is closed. {effect}")


def free_command(parser: ArgumentParser) -> Action:
    """Declare ``rdzv free``."""
    _add_arguments(parser)
    return _free


def _free(given: Namespace) -> None:
    with open_run(given.endpoint, given.run, given.backend) as handler:
        seen, _ = look_with_namesakes(handler.backend)
        _confirm(given, f"Delete the stored data of run '{given.run}'? {seen.sentence}")
        handler.backend.forget()
    _say(f"Run '{given.run}' and its history are deleted.")


def _look_before_change(given: Namespace, backend: CoordinationBackend) -> Overview:
    """Look at the run, and refuse a lost one whose id a live job has asked for.

    The user may mean that job. But it may be a stranger's, beside a suspended one, so the command must not act on it.
    """
    seen, namesakes = look_with_namesakes(backend)
    if successors := find_successors(given, seen, namesakes):
        names = " and ".join(f"'{visible(run)}'" for run in successors)
        raise ValueError(
            f"Nothing was changed: run '{given.run}' is lost, but a job with this id runs as {names}. "
            "To change that job, give its full id."
        )
    return seen


def _say(text: str) -> None:
    print_lines([visible(text)])


def _add_arguments(parser: ArgumentParser) -> None:
    add_store_arguments(parser, run=True)
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")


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
        raise ValueError("This command needs confirmation, but there is no terminal: add --yes.")
    try:
        agreed = input(f"{question} [y/N] ").strip().lower() in ("y", "yes")
    except EOFError:  # Ctrl-D
        sys.stdout.write("\n")
        agreed = False
    if not agreed:
        raise SystemExit(1)
