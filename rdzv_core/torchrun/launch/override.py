"""Reads ``RDZV_OVERRIDE`` and its companions: what a launcher gets that has asked for torch's own rendezvous.

``rdzv_core_torchrun`` brings the launcher here, and ``docs/launchers.md`` describes the variables.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from rdzv_core.api import RendezvousParameters
from rdzv_core.endpoint import mask_endpoint
from rdzv_core.hooks.manager import declared_options
from rdzv_core.options import HANDLER_OPTIONS, OptionError, environment_name
from rdzv_core.options.reading import OF_TORCHS_BACKENDS
from rdzv_core.registry import rendezvous_handler_registry as registry
from rdzv_core.runs.opening import find_backend, name_in_registry
from rdzv_core.text import clean, is_on, show, unexpanded
from rdzv_core.torchrun.launch.arguments import DEFAULT_RUN_ID
from rdzv_core.torchrun.launch.schedulers import read_job_id
from rdzv_core.torchrun.private_torch import agent, assumptions

logger = logging.getLogger(__name__)

DYNAMIC, STATIC = "c10d", "static"  # names of torch
OVERRIDE, RUN_ID, NNODES, MAX_RESTARTS = "RDZV_OVERRIDE", "RDZV_RUN_ID", "RDZV_NNODES", "RDZV_MAX_RESTARTS"

_OF_TORCHS_STORE = frozenset({"is_host", "read_timeout", "store_type", "use_libuv"})
"""These options describe the store at the typed endpoint, so they go when that is replaced."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Override:
    """What takes the place of torch's rendezvous."""

    parameters: RendezvousParameters
    max_restarts: int | None
    """None keeps the launcher's number."""
    typed_endpoint: str
    may_share_id: bool
    """Another job on the store may have the same run id. The typed endpoint then tells the two apart."""
    summary: str
    """For the log."""

    def apply_to(self, torchs_agent: Any) -> None:
        """Change what the agent has taken from the typed command.

        Raises:
            OptionError: The workers would still look for the typed master.
        """
        spec = torchs_agent.get_worker_group().spec
        address = f"tcp://{self.typed_endpoint}"
        if any(str(word).endswith(address) for word in spec.args):
            text = (
                f"{OVERRIDE} cannot work: the program is told to meet at {address}, but each round has a new master. "
                "Pass env:// in the place of that address."
            )
            raise OptionError([text])
        spec.master_addr = spec.master_port = None  # else they win over the master of each round
        if self.max_restarts is not None:
            spec.max_restarts = torchs_agent._remaining_restarts = self.max_restarts


def read_override(params: Any, environ: Mapping[str, str]) -> Override | None:
    """Return what replaces torch's ``params``; None if this launcher is left alone.

    Raises:
        OptionError: A variable cannot work.
    """
    variables = {name: clean(value) for name, value in environ.items() if clean(value)}
    if OVERRIDE not in variables or _is_in_worker(variables):
        return None
    if params.backend not in (DYNAMIC, STATIC):
        logger.info("%s is not used: the launcher asks for the backend '%s'.", OVERRIDE, params.backend)
        return None
    if params.max_nodes == 1 or (params.min_nodes == 1 and agent.is_standalone()):
        logger.info("%s is not used: this job has one node.", OVERRIDE)
        return None

    keeps_endpoint = variables[OVERRIDE].lower().removeprefix("rdzv-") == DYNAMIC
    backend, endpoint = (DYNAMIC, params.endpoint) if keeps_endpoint else _read_store(variables[OVERRIDE])
    run_id, origin = _choose_run_id(params, variables, has_own_store=keeps_endpoint)
    min_nodes, max_nodes = _read_nnodes(variables) or (params.min_nodes, params.max_nodes)
    config = _choose_config(params, variables, has_own_store=keeps_endpoint)
    max_restarts = _read_max_restarts(variables)

    changes = [f"run id '{run_id}' ({origin})"]
    changes += [f"{name}={variables[name]}" for name in (NNODES, MAX_RESTARTS) if name in variables]
    return Override(
        parameters=RendezvousParameters(backend, endpoint, run_id, min_nodes, max_nodes, params.local_addr, **config),
        max_restarts=max_restarts,
        typed_endpoint=clean(params.endpoint),
        may_share_id=not keeps_endpoint and RUN_ID not in variables,
        summary=f"{OVERRIDE} replaces torch's {params.backend} at {mask_endpoint(params.endpoint)} with rdzv-core's "
        f"{backend} at {mask_endpoint(endpoint)}: {', '.join(changes)}.",
    )


def warn_of_unused_variables(environ: Mapping[str, str]) -> None:
    """For a launcher that names one of our backends: it reads its own options."""
    if not clean(environ.get(OVERRIDE, "")) or _is_in_worker(environ):
        return
    for name, option in ((RUN_ID, "--rdzv-id"), (NNODES, "--nnodes"), (MAX_RESTARTS, "--max-restarts")):
        if clean(environ.get(name, "")):
            logger.warning(
                "%s is not used: it counts only where %s replaces a backend. Use %s.", name, OVERRIDE, option
            )


def _is_in_worker(environ: Mapping[str, str]) -> bool:
    return "TORCHELASTIC_RUN_ID" in environ and "LOCAL_RANK" in environ


def _read_store(endpoint: str) -> tuple[str, str]:
    try:
        backend = find_backend(endpoint)
    except ValueError as error:
        raise OptionError([f"{OVERRIDE} cannot work. {error}"]) from None
    if not backend:
        text = (
            f"{OVERRIDE} is {mask_endpoint(endpoint)!r}, which does not tell its backend. Write BACKEND://HOST:PORT, "
            f"the full path of a folder, or {DYNAMIC} to keep the launcher's endpoint. "
            f"Installed backends: {', '.join(registry.names()) or 'none'}."
        )
        raise OptionError([text])
    return name_in_registry(backend), endpoint


def _choose_run_id(params: Any, variables: Mapping[str, str], *, has_own_store: bool) -> tuple[str, str]:
    """Return the id and its origin. The master's name would not do: on SageMaker it is the same in all jobs."""
    if run_id := variables.get(RUN_ID):
        if unexpanded(run_id):
            raise OptionError([f"{RUN_ID} is {show(run_id)}: a variable was not expanded."])
        return run_id, f"from {RUN_ID}"
    is_made_up = agent.is_made_up(params.run_id) or agent.is_standalone()
    if params.run_id != DEFAULT_RUN_ID and not is_made_up:
        return params.run_id, "from the launcher"
    if has_own_store or is_on(variables.get("RDZV_ALLOW_DEFAULT_RUN_ID")):
        return DEFAULT_RUN_ID, "torch's default"
    if run_id := read_job_id(variables):
        return run_id, "from the scheduler"
    text = (
        f"{OVERRIDE} needs a run id, or this job would mix with others on that store. The launcher gives none, and no "
        f"job of Slurm, Kubernetes, SkyPilot or SageMaker was found. Set {RUN_ID} to the same name on all nodes."
    )
    raise OptionError([text])


def _read_nnodes(variables: Mapping[str, str]) -> tuple[int, int] | None:
    if NNODES not in variables:
        return None
    found = re.fullmatch(r"([0-9]{1,9})(?::([0-9]{1,9}))?", variables[NNODES])
    if found is None or not 0 < int(found[1]) <= int(found[2] or found[1]):
        raise OptionError([f"{NNODES} is {show(variables[NNODES])}; expected a number of nodes, or MIN:MAX as in 2:4."])
    return int(found[1]), int(found[2] or found[1])


def _read_max_restarts(variables: Mapping[str, str]) -> int | None:
    if MAX_RESTARTS not in variables:
        return None
    if not re.fullmatch(r"[0-9]{1,9}", variables[MAX_RESTARTS]):
        raise OptionError([f"{MAX_RESTARTS} is {show(variables[MAX_RESTARTS])}; expected a whole number from 0."])
    if not assumptions.MONITOR.holds:
        raise OptionError([f"{MAX_RESTARTS} cannot work. {assumptions.MONITOR.complaint} {assumptions.ADVICE}"])
    return int(variables[MAX_RESTARTS])


def _choose_config(params: Any, variables: Mapping[str, str], *, has_own_store: bool) -> dict[str, Any]:
    """Keep the typed options that still mean something. The user cannot edit them, so a variable wins over each."""
    options = (*HANDLER_OPTIONS, *declared_options(registry.hooks))
    known = {name for option in options for name in (option.name, *option.aliases)}
    known |= _OF_TORCHS_STORE if has_own_store else set()
    if unknown := sorted(params.config.keys() - known - _OF_TORCHS_STORE - OF_TORCHS_BACKENDS):
        logger.warning("These options of --rdzv-conf are ignored, as they are by torch: %s.", ", ".join(unknown))
    config = {name: value for name, value in params.config.items() if name in known}

    placement = variables.get("RDZV_PLACEMENT") or config.get("placement") or "hint"
    if params.backend == STATIC and "rank" in params.config and placement == "hint":
        config = {"placement": placement, "rank_hint": params.config["rank"], **config}
    config = {name: value for name, value in config.items() if environment_name(name) not in variables}
    return {**config, "allow_default_run_id": True} if has_own_store else config
