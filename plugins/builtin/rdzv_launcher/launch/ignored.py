"""Finds the options and variables of rdzv-core that a job on torch's own backend ignores."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Mapping

from rdzv_core.discovery import Discovery
from rdzv_core.discovery.extras import Installation
from rdzv_core.discovery.offers import IN_PLACE_OF
from rdzv_core.hooks.manager import Hooks
from rdzv_core.options import HANDLER_OPTIONS, Option, environment_name
from rdzv_core.options.plugins import PLUGIN_OF, describe_missing_plugins
from rdzv_launcher.launch.variables import (
    ARGUMENT_VARIABLES,
    DYNAMIC,
    OVERRIDE,
    STATIC,
    describe_misspelt,
    names_of,
    protecting_options,
    read_variables,
)


def describe_ignored(backend: str, keys: Collection[str], environ: Mapping[str, str]) -> Iterator[str]:
    """Yield the warnings for a job on torch's ``backend``. torch does not read these ``keys`` of ``--rdzv-conf``."""
    variables = read_variables(environ)
    plugin_options = _read_options_of_plugins()
    is_replaceable = backend in (DYNAMIC, STATIC)  # torch's two built-in backends, which RDZV_OVERRIDE can replace

    ignored = _find_our_keys(keys, plugin_options)
    if OVERRIDE not in variables:  # otherwise it is turned off, or the log has said why it is not used
        if is_replaceable:
            yield from describe_misspelt(variables)
        ignored += _find_our_variables(variables, plugin_options, with_argument_variables=is_replaceable)
    if not ignored:
        return

    if is_replaceable and OVERRIDE not in variables:
        remedy = f"Set {OVERRIDE}={DYNAMIC}"  # this also works with --standalone, which ignores --rdzv-backend
    else:
        # IN_PLACE_OF gives the name of our backend for each name that torch has taken.
        our_backend = IN_PLACE_OF.get(backend, IN_PLACE_OF[DYNAMIC])
        remedy = f"Use --rdzv-backend={our_backend}"
    cause = f"no effect, because this job runs on torch's own backend '{backend}'"
    how_to_install = Installation.read().hint(backend)
    yield f"{', '.join(ignored)}: {cause}. {remedy} on all nodes; see docs/launchers.md. {how_to_install}".strip()
    yield from describe_missing_plugins(ignored)


def _find_our_keys(keys: Collection[str], plugin_options: Collection[Option]) -> list[str]:
    """Return the keys that name an option of the handler or of a plugin, even of one of ours that is not installed."""
    our_names = {*names_of(HANDLER_OPTIONS), *names_of(plugin_options), *PLUGIN_OF}
    unquoted_keys = {key.strip("\"' ") for key in keys}
    return sorted(unquoted_keys & our_names)


def _find_our_variables(
    variables: Mapping[str, str], plugin_options: Collection[Option], *, with_argument_variables: bool
) -> list[str]:
    """Return the variables that ask for something that torch does not do, such as a timeout for hangs."""
    our_names = {environment_name(name) for name in protecting_options(plugin_options)}
    if with_argument_variables:
        our_names.update(ARGUMENT_VARIABLES)
    return sorted(name for name in variables if name.startswith("RDZV_") and name.upper() in our_names)


def _read_options_of_plugins() -> tuple[Option, ...]:
    """Return the options that hook plugins declare. This job uses no plugin, so a broken one is not logged."""
    log = logging.getLogger("rdzv_core")
    level = log.level
    log.setLevel(logging.CRITICAL)
    try:
        return Hooks(Discovery(strict=False)).options()
    finally:
        log.setLevel(level)
