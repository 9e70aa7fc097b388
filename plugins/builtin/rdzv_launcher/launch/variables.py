"""The names of ``RDZV_OVERRIDE`` and its companions, and the warnings for those that have no effect."""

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

OVERRIDE, RUN_ID, NNODES, MAX_RESTARTS = "RDZV_OVERRIDE", "RDZV_RUN_ID", "RDZV_NNODES", "RDZV_MAX_RESTARTS"
COMPANIONS = {RUN_ID: "--rdzv-id", NNODES: "--nnodes", MAX_RESTARTS: "--max-restarts"}
"""Each with the option of torchrun that it replaces."""

DYNAMIC, STATIC = "c10d", "static"  # names of torch
"""The backends that ``RDZV_OVERRIDE`` replaces."""

OFF = ("0", "false", "off", "no")


def read_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that are not empty; none in a worker, which only inherits them."""
    if "TORCHELASTIC_RUN_ID" in environ and "LOCAL_RANK" in environ:
        return {}
    return {name: clean(value) for name, value in environ.items() if clean(value)}


def all_options() -> tuple[Option, ...]:
    """Return the options of the handler, and those of hook plugins."""
    return (*HANDLER_OPTIONS, *declared_options(registry.hooks))


def protecting_options(of_plugins: Iterable[Option]) -> set[str]:
    """Return the names of the options that ask for something that torch does not do for a job of one node."""
    options = [option for option in HANDLER_OPTIONS if option.needs_launcher or option.name in _OF_LEADERS]
    return {*PLUGIN_OF, *(name for option in (*options, *of_plugins) for name in (option.name, *option.aliases))}


def protections(variables: Mapping[str, str], config: Mapping[str, object]) -> list[str]:
    """Return the variables and the keys of ``--rdzv-conf`` that ask for such a thing."""
    names = protecting_options(declared_options(registry.hooks))
    return sorted((variables.keys() & {MAX_RESTARTS, *map(environment_name, names)}) | (config.keys() & names))


_OF_LEADERS = ("drain_bad_nodes", "max_rounds_without_progress")


def describe_misspelt(variables: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each. The handler does this for its options."""
    known = [OVERRIDE, *COMPANIONS]
    for name in variables:
        near = difflib.get_close_matches(name, known, n=1, cutoff=0.87) if name.startswith("RDZV_") else []
        if near and name not in known:
            yield f"The environment variable {name} is not read; did you mean {near[0]}?"


def warn_of_unused_variables(environ: Mapping[str, str]) -> None:
    """For a launcher that names one of our backends: it reads its own options."""
    variables = read_variables(environ)
    for name, option in COMPANIONS.items():
        if name in variables:
            text = "%s is not used: it applies only when %s replaces a backend. Use %s."
            logger.warning(text, name, OVERRIDE, option)
