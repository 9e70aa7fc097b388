"""The names of ``RDZV_OVERRIDE`` and related variables, and the warnings for those that have no effect."""

from __future__ import annotations

import difflib
import logging
from collections.abc import Iterable, Iterator, Mapping

from rdzv_core.hooks.manager import declared_options
from rdzv_core.options import HANDLER_OPTIONS, Option, environment_name
from rdzv_core.options.plugins import PLUGIN_OF
from rdzv_core.registry import rendezvous_handler_registry as registry
from rdzv_core.text import clean

logger = logging.getLogger("rdzv_core.torchrun")

OVERRIDE = "RDZV_OVERRIDE"
RUN_ID = "RDZV_RUN_ID"
NNODES = "RDZV_NNODES"
MAX_RESTARTS = "RDZV_MAX_RESTARTS"

ARGUMENT_VARIABLES = {RUN_ID: "--rdzv-id", NNODES: "--nnodes", MAX_RESTARTS: "--max-restarts"}
"""Each with the option of torchrun that it replaces."""

# The backends that RDZV_OVERRIDE replaces:
DYNAMIC = "c10d"  # names of torch
STATIC = "static"

OFF = ("0", "false", "off", "no")
"""The values that turn ``RDZV_OVERRIDE`` off."""

_PROTECTIONS_OF_THE_LEADER = ("drain_bad_nodes", "max_rounds_without_progress")
"""Protections that the leader carries out. The others are the options that need a launcher."""

_LEAST_SIMILARITY = 0.87
"""From 0 to 1: a variable that is at least so similar to one of ours is taken for a misspelling."""


def read_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that are not empty; none in a worker, which only inherits them."""
    is_worker = "TORCHELASTIC_RUN_ID" in environ and "LOCAL_RANK" in environ
    if is_worker:
        return {}
    return {name: clean(value) for name, value in environ.items() if clean(value)}


def is_override_on(environ: Mapping[str, str]) -> bool:
    """Whether ``RDZV_OVERRIDE`` is set for this process, and not to a word that turns it off."""
    value = read_variables(environ).get(OVERRIDE)
    return value is not None and value.lower() not in OFF


def all_options() -> tuple[Option, ...]:
    """Return the options of the handler, and those of hook plugins."""
    return (*HANDLER_OPTIONS, *declared_options(registry.hooks))


def names_of(options: Iterable[Option]) -> set[str]:
    """Return the names and the aliases of these options."""
    return {name for option in options for name in (option.name, *option.aliases)}


def protecting_options(of_plugins: Iterable[Option]) -> set[str]:
    """Return the names of the options that ask for something that torch does not do for a job of one node."""
    of_handler = [
        option for option in HANDLER_OPTIONS if option.needs_launcher or option.name in _PROTECTIONS_OF_THE_LEADER
    ]
    # PLUGIN_OF has the options of our own plugins, even if these are not installed.
    return {*PLUGIN_OF, *names_of(of_handler), *names_of(of_plugins)}


def protections(variables: Mapping[str, str], config: Mapping[str, object]) -> list[str]:
    """Return the variables and the keys of ``--rdzv-conf`` that ask for a protection."""
    options = protecting_options(declared_options(registry.hooks))
    protecting_variables = {MAX_RESTARTS, *map(environment_name, options)}

    exported = variables.keys() & protecting_variables
    typed = config.keys() & options
    return sorted(exported | typed)


def describe_misspelt(variables: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each misspelled variable of the override. The handler checks its own options."""
    known = [OVERRIDE, *ARGUMENT_VARIABLES]
    for name in variables:
        # The prefix must be in capitals: rdzv_nnodes is more likely a script's own variable for torchrun's argument.
        if not name.startswith("RDZV_") or name in known:
            continue
        matches = difflib.get_close_matches(name.upper(), known, n=1, cutoff=_LEAST_SIMILARITY)
        if matches:
            yield f"The environment variable {name} is not read; did you mean {matches[0]}?"


def warn_of_unused_variables(environ: Mapping[str, str]) -> None:
    """Warn of each variable that replaces an argument. A launcher that names one of our backends ignores it."""
    variables = read_variables(environ)
    for name, option in ARGUMENT_VARIABLES.items():
        if name in variables:
            text = "%s is not used: it applies only when %s replaces a backend. Use %s."
            logger.warning(text, name, OVERRIDE, option)
