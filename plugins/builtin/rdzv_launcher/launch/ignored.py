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
    COMPANIONS,
    DYNAMIC,
    OVERRIDE,
    STATIC,
    describe_misspelt,
    protecting_options,
    read_variables,
)


def describe_ignored(backend: str, keys: Collection[str], environ: Mapping[str, str]) -> Iterator[str]:
    """Yield the warnings for a job on torch's ``backend``. torch does not read these ``keys`` of ``--rdzv-conf``."""
    variables, of_plugins = read_variables(environ), _read_options_of_plugins()
    ours = {name for option in (*HANDLER_OPTIONS, *of_plugins) for name in (option.name, *option.aliases)}
    typed = sorted({key.strip("\"' ") for key in keys} & {*ours, *PLUGIN_OF})
    exported, is_replaceable = [], backend in (DYNAMIC, STATIC)
    if OVERRIDE not in variables:  # otherwise it is turned off, or the log has said why it is not used
        yield from describe_misspelt(variables) if is_replaceable else ()
        companions = COMPANIONS if is_replaceable else {}
        exported = sorted(variables.keys() & {*companions, *map(environment_name, protecting_options(of_plugins))})
    if ignored := [*typed, *exported]:
        remedy = f"Use --rdzv-backend={IN_PLACE_OF.get(backend, IN_PLACE_OF[DYNAMIC])}"
        if is_replaceable and OVERRIDE not in variables:
            remedy = f"Set {OVERRIDE}={DYNAMIC}"  # --standalone ignores --rdzv-backend
        cause = f"no effect, because this job runs on torch's own backend '{backend}'"
        install = Installation.read().hint(backend)
        yield f"{', '.join(ignored)}: {cause}. {remedy} on all nodes; see docs/launchers.md. {install}".strip()
        yield from describe_missing_plugins(ignored)


def _read_options_of_plugins() -> tuple[Option, ...]:
    """This job uses no plugin, so a broken one is not logged."""
    log = logging.getLogger("rdzv_core")
    level = log.level
    log.setLevel(logging.CRITICAL)
    try:
        return Hooks(Discovery(strict=False)).options()
    finally:
        log.setLevel(level)
