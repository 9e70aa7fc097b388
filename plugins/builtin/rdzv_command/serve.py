"""The command ``rdzv serve``."""

from __future__ import annotations

from argparse import REMAINDER, ArgumentParser, ArgumentTypeError, Namespace

from rdzv_command.parser import Action
from rdzv_core.discovery import SERVERS, Discovery
from rdzv_core.discovery.extras import Installation
from rdzv_core.kit.servers import serve


def serve_command(parser: ArgumentParser) -> Action:
    """Declare ``rdzv serve``."""
    discovery = Discovery()
    names = discovery.names(SERVERS)

    def installed(name: str) -> str:
        """Say how to install a server that one of our plugins offers. argparse refuses any other unknown name."""
        if name not in names:
            install_hint = Installation.read().hint(name)
            if install_hint:
                raise ArgumentTypeError(f"'{name}' is not installed. {install_hint}")
        return name

    def start(args: Namespace) -> int:
        return serve(discovery.load(SERVERS, args.server), args.options, program=f"rdzv serve {args.server}")

    parser.add_argument("server", metavar="SERVER", type=installed, choices=names, help="one of: %(choices)s")
    parser.add_argument("options", nargs=REMAINDER, metavar="...", help="options of the server; --help lists them")
    return start
