"""The commands of rdzv-dashboard 0.1.1, which has no entry points: the core of that release declared them.

Later releases of the plugin declare their own commands, so this module never imports one of those.
"""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from importlib import import_module

Action = Callable[[Namespace], None]


def earlier_commands(add_store_arguments: Callable[..., None]) -> dict[str, Callable[[ArgumentParser], Action]]:
    """Return the commands by name, if rdzv-dashboard 0.1.1 is installed.

    Each command adds its arguments to a parser, and returns the function that runs it with the parsed arguments.
    """
    from importlib_metadata import distributions

    def dashboard(parser: ArgumentParser) -> Action:
        """Show the runs on a store in a browser, and to Prometheus."""
        add_store_arguments(parser)
        parser.add_argument("--port", type=int, default=7398, help="the local port (default: %(default)s)")
        serve = import_module("rdzv_dashboard").serve
        return lambda given: serve(given.endpoint, given.backend, given.port)

    def timeline(parser: ArgumentParser) -> Action:
        """Draw the history of a run as an SVG picture."""
        add_store_arguments(parser, run=True)
        parser.add_argument("-o", "--output", metavar="FILE", help="the output file (default: standard output)")
        draw = import_module("rdzv_dashboard").timeline
        return lambda given: draw(given.endpoint, given.backend, given.run, given.output)

    # Only that release has no entry points.
    is_installed = any(not found.entry_points for found in distributions(name="rdzv-dashboard"))
    return {"dashboard": dashboard, "timeline": timeline} if is_installed else {}
