"""The command ``rdzv``. This package is private: plugins import from :mod:`rdzv_core.command`.

Begin with ``parser``, which lists the commands. Most are in ``read_commands`` and ``change_commands``.

The shared words are in ``docs/internals/glossary.md``.

A *namesake* is another job that wanted the same run id, and runs as ``ID@...``.
"""

from __future__ import annotations

import io
import logging
import os
import sys
from argparse import Namespace
from collections.abc import Sequence

from rdzv_command.parser import Action, add_store_arguments, command_first, make_parser
from rdzv_core.errors import RendezvousError

__all__ = ["Action", "add_store_arguments", "main"]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command.

    Returns:
        The exit status: 0 on success, 1 on failure, 2 for a usage error.
    """
    given = sys.argv[1:] if arguments is None else arguments
    words = command_first(given)  # `--json list` becomes `list --json`
    _repair_standard_streams()

    log = logging.getLogger("rdzv_core")
    level = log.level
    try:
        if "_ARGCOMPLETE" in os.environ:  # the user has pressed Tab in a shell
            _complete_for_shell()  # this exits the process
        args = _parse(words)

        log.setLevel(logging.CRITICAL)  # the engine's log would only repeat the error that is printed below
        status = args.do(args)  # the parser has set `do` to the function of the chosen command
        return int(status or 0)
    except KeyboardInterrupt:
        if sys.stdout.isatty():
            sys.stdout.write("\n")  # end the line in which the terminal has echoed ^C
        return 130  # as shells report SIGINT
    except BrokenPipeError:  # the reader of our output, such as `head`, has seen enough
        # Python flushes stdout again at its exit, which must not fail too.
        devnull = os.open(os.devnull, os.O_WRONLY)
        os.dup2(devnull, sys.stdout.fileno())
        return 0
    except (RendezvousError, ValueError, OSError) as error:
        sys.stderr.write(f"rdzv: {error}\n")
        return 1
    finally:
        log.setLevel(level)


def _complete_for_shell() -> None:
    import argcomplete

    typed_words = os.environ.get("COMP_LINE", "").split()
    command = typed_words[1] if len(typed_words) > 1 else ""
    argcomplete.autocomplete(make_parser(command))


def _parse(words: list[str]) -> Namespace:
    """Parse the command line. An empty one prints the help, and is a usage error."""
    parser = make_parser(words[0] if words else "")
    if not words:
        parser.print_help()
        parser.exit(2)
    return parser.parse_args(words)


def _repair_standard_streams() -> None:
    """Replace streams that the shell has closed, and let any text be written to a terminal that lacks its letters."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        stream = getattr(sys, name)
        if stream is None:
            setattr(sys, name, open(os.devnull, mode, encoding="utf-8"))  # noqa: SIM115 - for as long as we run
        elif mode == "w" and isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")
