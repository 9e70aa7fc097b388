"""The command line of ``rdzv``. Imports only what the given command needs, so that ``rdzv --help`` comes at once."""

from __future__ import annotations

import os
import re
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Sequence
from difflib import get_close_matches
from importlib import import_module
from typing import NoReturn, TypeAlias

from rdzv_command.compat import earlier_commands
from rdzv_core.discovery import COMMANDS, Discovery, PluginError
from rdzv_core.discovery.extras import Installation
from rdzv_core.text import clean, mask_secrets

Action: TypeAlias = Callable[[Namespace], "int | None"]
"""Runs a command, and returns its exit status. The message of a ``ValueError`` is shown to the user."""

_READ, _CHANGE = "read_commands", "change_commands"
OWN = {
    "list": (_READ, "List the runs on a backend"),
    "show": (_READ, "Show the status and the nodes of a run"),
    "watch": (_READ, "Show the live status of a run, until Ctrl-C"),
    "history": (_READ, "Show the rounds of a run and the cause of each restart"),
    "restart": (_CHANGE, "Restart the workers of a run in a new round"),
    "close": (_CHANGE, "End a run on all its nodes"),
    "free": (_CHANGE, "Delete the data of a run that has no live nodes, so that its id can be reused"),
    "drain": (_CHANGE, "Remove a host or a node from a run, and keep it from rejoining"),
    "doctor": ("doctor.command", "Check the backend, the network and torchrun from this machine"),
    "serve": ("serve", "Start a server for development"),
}
"""The core's commands, each with the module that has its function ``NAME_command``, and its help."""


class _Parser(ArgumentParser):
    def error(self, message: str) -> NoReturn:
        if found := re.search(r"invalid choice: '(.*)' \(choose from (.*)\)", message):
            choices = re.findall(r"[\w-]+", found[2])
            message += "".join(f". Did you mean '{near}'?" for near in get_close_matches(found[1], choices, n=1))
        elif found := re.search(r"unrecognized arguments:.* --rdzv[-_](endpoint|backend)", message):
            message += f". Did you mean --{found[1]}?"
        super().error(mask_secrets(message))


def add_store_arguments(parser: ArgumentParser, *, run: bool = False, json: bool = False) -> None:
    """Declare ``--endpoint`` and ``--backend``, for :func:`rdzv_core.runs.open_run`; and ``RUN`` and ``--json``."""
    override = os.environ.get("RDZV_OVERRIDE", "")  # it may also be the name of a backend
    parser.add_argument(
        "--endpoint",
        default=os.environ.get("RDZV_ENDPOINT") or (override if "/" in override else None),
        help="the rendezvous endpoint: BACKEND://HOST:PORT (default: $RDZV_ENDPOINT, or $RDZV_OVERRIDE)",
    )
    parser.add_argument("--backend", help="the name of the backend, if the endpoint has no scheme")
    if json:
        parser.add_argument("--json", action="store_true", help="print JSON")
    if run:
        parser.add_argument("run", metavar="RUN", type=clean, help="the run id")


def command_first(words: Sequence[str]) -> list[str]:
    """Move the name of the command before its options: ``--json list`` becomes ``list --json``."""
    place = 0
    while place < len(words) and words[place].partition("=")[0] in ("--json", "--yes", "--endpoint", "--backend"):
        place += 2 if words[place] in ("--endpoint", "--backend") else 1
    return [*words[place : place + 1], *words[:place], *words[place + 1 :]]


def make_parser(chosen: str) -> ArgumentParser:
    """Return the parser for a command line that begins with ``chosen``. Its result has the :data:`Action` ``do``.

    Raises:
        PluginError: The plugin of that command is missing or broken.
    """
    parser = _Parser(
        prog="rdzv",
        description="Inspect and manage runs, check a backend, or start a development server.",
        epilog="Exit status: 0 on success, 1 on failure, 2 for a usage error.",
    )
    if chosen not in OWN:
        parser.add_argument("--version", action="version", version=f"rdzv {Installation.read().version}")
    commands = parser.add_subparsers(title="commands", required=True, metavar="COMMAND")
    for name, (module, help) in OWN.items():
        added = commands.add_parser(name, help=help, description=f"{help}.")
        if name == chosen:
            added.set_defaults(do=getattr(import_module(f"{__package__}.{module}"), f"{name}_command")(added))
    for name, declare in _plugins(chosen).items():
        about = (declare.__doc__ or "").strip()
        added = commands.add_parser(
            name, help=about.partition("\n")[0].rstrip(".").replace("%", "%%"), description=about
        )
        if name == chosen:
            added.set_defaults(do=declare(added))
    return parser


def _plugins(chosen: str) -> dict[str, Callable[[ArgumentParser], Action]]:
    """The commands of plugins that the parser needs: the chosen one, or all for the help."""
    if chosen in OWN:
        return {}
    discovery = Discovery()
    names = [name for name in discovery.names(COMMANDS) if name not in OWN]
    if chosen in names:
        return {chosen: discovery.load(COMMANDS, chosen)}
    if hint := Installation.read().hint(chosen):
        raise PluginError(f"The command '{chosen}' is not installed. {hint}")
    return earlier_commands(add_store_arguments) | discovery.load_all(COMMANDS, names)
