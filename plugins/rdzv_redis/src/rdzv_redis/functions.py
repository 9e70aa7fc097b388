"""Installs the functions that Redis users without EVAL need: ``python -m rdzv_redis.functions ENDPOINT``."""

from __future__ import annotations

import argparse
import os
import sys
from contextlib import closing

from rdzv_core.errors import RendezvousConnectionError

from .link import Link
from .lua import library
from .target import target_of

__all__ = ["main"]


def main(arguments: list[str] | None = None) -> int:
    """Install the functions, or print them. Returns 0, or 1 after an error."""
    parser = argparse.ArgumentParser(
        prog="python -m rdzv_redis.functions",
        description="Install the functions of rdzv-redis on a server. Its users then need neither EVAL nor SCRIPT.",
    )
    parser.add_argument(
        "endpoint",
        nargs="?",
        help="the server, as in --rdzv-endpoint, with an administrator's login (default: $RDZV_REDIS_URL)",
    )
    parser.add_argument("--print", action="store_true", help="print the Lua source, and install nothing")

    flags = parser.parse_args(arguments)
    if flags.print:
        sys.stdout.write(library().source)
        return 0

    try:
        target = target_of(flags.endpoint, options={}, environ=os.environ)
        with closing(Link(target)) as link:
            link.on_each_primary(_install)
    except (RendezvousConnectionError, ValueError) as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


def _install(link: Link) -> None:
    functions = library()
    link.command("install functions", "FUNCTION", "LOAD", "REPLACE", functions.source, writes=True)
    sys.stdout.write(f"Redis at {link} has the functions {functions.name}_*. Users need +fcall to call them.\n")


if __name__ == "__main__":
    sys.exit(main())
