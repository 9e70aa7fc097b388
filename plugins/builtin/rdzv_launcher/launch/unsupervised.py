"""Checks the options of a launcher with ``supervise=false``, in which torch's agent runs unchanged."""

from __future__ import annotations

import logging

from rdzv_core.options import OptionError, OptionValues
from rdzv_core.options.reading import changed_launcher_options

logger = logging.getLogger("rdzv_core.torchrun")

_STILL_WORK = ("ready_file", "finish_timeout")
"""These options need a launcher, but not its supervisor."""

_ONLY_LIMIT_A_WAIT = {
    "exit_timeout": "torch stops the workers at once",
    "kill_timeout": "torch decides when to kill the workers",
}
"""These need the supervisor, but a job loses little without them. Each has what happens instead."""

_WORK_IN_PART = {
    "fail_when_drained": "after SIGTERM, torchrun exits with 1 and not with 143",
    "max_node_failures": "crashes on this node do not count",
    "max_rounds_without_progress": "crashes and steps on this node do not count",
    "drain_stragglers": "the steps on this node are not timed",
}
"""The rendezvous carries these out, but the supervisor has a part in them. Each has what is lost."""


def check_options(options: OptionValues) -> None:
    """Warn of each option that loses its effect without the supervisor.

    Raises:
        OptionError: An option asks for a protection that the workers would lack.
    """
    changed = [name for name in changed_launcher_options(options) if name not in _STILL_WORK]

    refused = [name for name in changed if name not in _ONLY_LIMIT_A_WAIT]
    if refused:
        raise OptionError(
            [f"Option '{name}' cannot work with supervise=false. Remove one of them." for name in refused]
        )

    for name in changed:
        logger.warning("Option '%s' has no effect with supervise=false: %s.", name, _ONLY_LIMIT_A_WAIT[name])
    for name, loss in _WORK_IN_PART.items():
        if options[name]:
            logger.warning("Option '%s' works only in part with supervise=false: %s.", name, loss)
