"""Reads ``RDZV_OVERRIDE`` and its companions: what a launcher gets that has asked for torch's own rendezvous.

``rdzv_core_torchrun`` brings the launcher here, and ``docs/launchers.md`` describes the variables.
"""

from __future__ import annotations

import logging
import re
import secrets
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from rdzv_core.api import RendezvousParameters
from rdzv_core.endpoint import mask_endpoint, parse_endpoint
from rdzv_core.options import HANDLER_OPTIONS, OptionError, environment_name
from rdzv_core.options.plugins import describe_missing_plugins
from rdzv_core.options.reading import OF_TORCHS_BACKENDS
from rdzv_core.registry import rendezvous_handler_registry as registry
from rdzv_core.text import clean, is_on, read_duration, show, unexpanded
from rdzv_engine.for_launcher import Job, find_backend
from rdzv_launcher.launch.arguments import DEFAULT_RUN_ID
from rdzv_launcher.launch.job_identity import typed_job
from rdzv_launcher.launch.master import Master, means_this_machine
from rdzv_launcher.launch.schedulers import qualified, read_job_id
from rdzv_launcher.launch.variables import (
    DYNAMIC,
    MAX_RESTARTS,
    NNODES,
    OFF,
    OVERRIDE,
    RUN_ID,
    STATIC,
    all_options,
    describe_misspelt,
    protections,
    read_variables,
)
from rdzv_launcher.private_torch import agent, assumptions

logger = logging.getLogger("rdzv_core.torchrun")

_OF_TORCHS_STORE = frozenset({"is_host", "read_timeout", "store_type", "use_libuv"})
"""These options describe the store at the typed endpoint, so they go when that is replaced."""

_DEFAULTS = {option.name: option.default for option in HANDLER_OPTIONS}

_ON_OWN_STORE = Job(port=1, local=True)
"""The nodes on a store at the typed master have all reached the same one, whatever they call it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Override:
    """What takes the place of torch's rendezvous."""

    parameters: RendezvousParameters
    run_id: str
    """The id that workers get, whichever run the job has on the store."""
    run_ids: tuple[str, ...]
    """Those that it may have there, best first. There are several if another job may have the first."""
    same_runs: tuple[str, ...] = ()
    """The ids that the job has with each spelling of its master. Nodes that wait in several go to the first."""
    wanted_id: str
    """The id under which the owner looks for the job in the store; empty if there is none."""
    max_restarts: int | None
    """None keeps the launcher's number."""
    typed_endpoint: str
    master: Master
    watches_master: bool
    """No store listens at the typed master, and with torch this launcher might have."""
    job: Job
    may_share_id: bool
    """Another job on the store may have the same run id."""
    summary: str
    """For the log."""

    @property
    def is_single_node(self) -> bool:
        """The job has at most one node."""
        return self.parameters.max_nodes == 1

    def in_run(self, run_id: str) -> Override:
        """Return this for a job in that run. All workers of a job get one id, however their nodes spell the master."""
        if self.run_id in self.same_runs and run_id in self.same_runs:
            return replace(self, run_id=run_id, wanted_id=run_id)
        return self

    def describe_alternative(self, options: Mapping[str, Any], restarts: int | None) -> str:
        """Say how to end the job in place of a restart; nothing if it is set to. ``restarts`` is the typed number."""
        if self.is_single_node:
            crash = f"To end the job at a crash instead, set {MAX_RESTARTS}=0."
            hang = "A hang restarts the workers; by default, five hangs in a row without progress end the job."
            has_restarts = restarts if self.max_restarts is None else self.max_restarts
            has_timeout = options["hang_timeout"] or options["stall_timeout"]
            if not has_timeout:
                return crash if has_restarts else ""
            return f"{crash if has_restarts else f'A crash ends the job, unless you set {MAX_RESTARTS}.'} {hang}"
        is_fixed = self.parameters.min_nodes == self.parameters.max_nodes
        if is_fixed and self.max_restarts == 0:
            return ""
        return f"To end the job instead, set {MAX_RESTARTS}=0{'' if is_fixed else f', and {NNODES} to one number'}."

    def apply_to(self, torchs_agent: Any, *, keeps_port: bool = False) -> None:
        """Change what the agent has taken from the typed command.

        With ``keeps_port``, the typed port of this machine leads to the store of each round.

        Raises:
            OptionError: The workers would still look for the typed master.
        """
        spec = torchs_agent.get_worker_group().spec
        if self.max_restarts is not None:
            spec.max_restarts = torchs_agent._remaining_restarts = self.max_restarts
        if keeps_port and self.master.is_this_machine:
            return
        address = f"tcp://{self.typed_endpoint}"
        if any(str(word).endswith(address) for word in spec.args):
            text = (
                f"{OVERRIDE} cannot work: the program's arguments contain {address}, but the job's TCPStore is not "
                "there. Pass env:// instead of that address."
            )
            raise OptionError([text])
        spec.master_addr = None  # else it wins over the master of each round
        if not keeps_port:
            spec.master_port = None


def read_override(params: Any, environ: Mapping[str, str], *, is_torchs: bool = True) -> Override | None:
    """Return what replaces torch's ``params``; None if this launcher is left alone.

    Without ``is_torchs``, the launcher has registered a backend of its own under that name.

    Raises:
        OptionError: A variable cannot work.
    """
    variables, is_replaceable = read_variables(environ), params.backend in (DYNAMIC, STATIC)
    if variables.get(OVERRIDE, OFF[0]).lower() in OFF:
        return None
    for warning in describe_misspelt(variables):
        logger.warning("%s", warning)
    if not (is_replaceable and is_torchs):
        which = "the backend" if is_torchs else "its own backend"
        logger.info("%s is not used: the launcher asks for %s '%s'.", OVERRIDE, which, params.backend)
        return None
    if params.max_nodes > 1 and not (params.min_nodes == 1 and agent.is_standalone()):
        return _for_several_nodes(params, variables)
    if protections(variables, params.config):
        return _for_one_node(params, variables)
    logger.info("%s is not used: this job has one node, and no option such as RDZV_HANG_TIMEOUT.", OVERRIDE)
    return None


def _for_several_nodes(params: Any, variables: Mapping[str, str]) -> Override:
    master, scheduler, keeps_endpoint = Master.read(params.endpoint), read_job_id(variables), _is_c10d(variables)
    if master.name:
        master = replace(master, name=qualified(master.name, variables))
    backend, endpoint = (DYNAMIC, params.endpoint) if keeps_endpoint else _read_store(variables[OVERRIDE])
    if keeps_endpoint and means_this_machine(master.typed):
        endpoint = f"localhost:{master.port}"  # as torch's master, it then listens on all interfaces
    run_id, origin = _choose_run_id(params, variables, master, has_own_store=keeps_endpoint)
    min_nodes, max_nodes = _read_nnodes(variables) or (params.min_nodes, params.max_nodes)
    config = _choose_config(params, variables, has_own_store=keeps_endpoint)
    local_addr = params.local_addr
    if not (local_addr or keeps_endpoint or _is_on_this_machine(endpoint)):
        local_addr = master.find_own_address()  # the command has said which network the nodes share

    may_share_id = not keeps_endpoint and RUN_ID not in variables
    changes = [f"run id '{run_id}' ({origin})"]
    changes += [f"{name}={variables[name]}" for name in (NNODES, MAX_RESTARTS) if name in variables]
    return Override(
        parameters=RendezvousParameters(backend, endpoint, run_id, min_nodes, max_nodes, local_addr, **config),
        run_id=run_id,
        run_ids=_run_ids(run_id, master, scheduler) if may_share_id else (run_id,),
        same_runs=_same_runs(run_id, master) if may_share_id else (),
        wanted_id=run_id,
        max_restarts=_read_max_restarts(variables),
        typed_endpoint=clean(params.endpoint),
        master=master,
        watches_master=not keeps_endpoint and _may_be_master(params, master),
        job=_ON_OWN_STORE if keeps_endpoint else typed_job(master, scheduler, is_named=not may_share_id),
        may_share_id=may_share_id,
        summary=f"{_replaces(params)} {backend} at {mask_endpoint(endpoint)}: {', '.join(changes)}.",
    )


def _for_one_node(params: Any, variables: Mapping[str, str]) -> Override:
    """A store of its own on a free port. Without the plugin for that, the variable's store and an id of its own."""
    is_private = DYNAMIC in registry.names() or _is_c10d(variables)
    backend, endpoint = (DYNAMIC, "localhost:0") if is_private else _read_store(variables[OVERRIDE])
    run_id = f"{_read_run_id(variables) or 'one-node'}@{secrets.token_hex(4)}"
    config, master = _choose_config(params, variables, has_own_store=False), Master.read(params.endpoint)
    where = "on a free port" if is_private else f"at {mask_endpoint(endpoint)}, run id '{run_id}'"
    return Override(
        parameters=RendezvousParameters(backend, endpoint, run_id, 1, 1, params.local_addr, **config),
        run_id=params.run_id,
        run_ids=(run_id,),
        wanted_id="" if is_private else run_id.rpartition("@")[0],
        max_restarts=_read_max_restarts(variables),
        typed_endpoint=clean(params.endpoint),
        master=master,
        watches_master=not clean(params.endpoint).endswith(":0") and _may_be_master(params, master),
        job=Job(),
        may_share_id=False,
        summary=f"{_replaces(params)} {backend} {where}, for {', '.join(protections(variables, params.config))}.",
    )


def _is_c10d(variables: Mapping[str, str]) -> bool:
    return variables[OVERRIDE].lower().removeprefix("rdzv-") == DYNAMIC


def _replaces(params: Any) -> str:
    return f"{OVERRIDE} replaces torch's {params.backend} at {mask_endpoint(params.endpoint)} with rdzv-core's"


def _may_be_master(params: Any, master: Master) -> bool:
    return not master.is_local or str(params.config.get("rank", 0)) == "0"


def _run_ids(run_id: str, master: Master, scheduler: str) -> tuple[str, ...]:
    """From what all nodes of a job have alike for certain, to what tells most jobs apart."""
    port = str(master.port)
    of_scheduler = [f"{scheduler}:{port}".removeprefix(f"{run_id}:")] if scheduler else []
    of_hosts = [f"{host}:{port}" for host in (master.short_name, master.name) if host]
    marks = [*of_scheduler, *([] if run_id in of_hosts else [port]), *of_hosts]
    return (run_id, *(f"{run_id}@{mark}" for mark in dict.fromkeys(marks) if mark != run_id))


def _same_runs(run_id: str, master: Master) -> tuple[str, ...]:
    masters = [f"{spelling}:{master.port}" for spelling in master.find_spellings()]
    if len(masters) < 2:
        return ()
    if run_id in masters:
        return tuple(masters)
    return tuple(f"{run_id}@{one}" for one in masters)


def _is_on_this_machine(endpoint: str) -> bool:
    """Whether loopback or a socket file leads to the store. A job on one machine then stays on loopback."""
    scheme, is_url, _ = endpoint.partition("://")
    if is_url and scheme.lower() != "file":
        with suppress(ValueError):
            return parse_endpoint(endpoint, default_port=1, schemes=[scheme], allow_list=True).is_loopback
    return False


def _read_store(endpoint: str) -> tuple[str, str]:
    try:
        backend = find_backend(endpoint)
    except ValueError as error:
        raise OptionError([f"{OVERRIDE} cannot work. {error}"]) from None
    if not backend:
        text = (
            f"{OVERRIDE} is {mask_endpoint(endpoint)!r}, which does not name a backend. Write BACKEND://HOST:PORT, "
            f"the full path of a folder, or {DYNAMIC} to keep the launcher's endpoint. Installed backends: "
            f"{', '.join(registry.names()) or 'none'}."
        )
        raise OptionError([text])
    return backend, endpoint


def _choose_run_id(
    params: Any, variables: Mapping[str, str], master: Master, *, has_own_store: bool
) -> tuple[str, str]:
    """Return the id and its origin."""
    if run_id := _read_run_id(variables):
        return run_id, f"from {RUN_ID}"
    is_made_up = agent.is_made_up(params.run_id) or agent.is_standalone()
    if params.run_id != DEFAULT_RUN_ID and not is_made_up:
        return params.run_id, "from the launcher"
    if has_own_store or is_on(variables.get("RDZV_ALLOW_DEFAULT_RUN_ID")):
        return DEFAULT_RUN_ID, "torch's default"
    if run_id := read_job_id(variables):
        return run_id, "from the scheduler"
    if not master.is_local:
        return f"{master.short_name}:{master.port}", "from the master address"
    text = (
        f"{OVERRIDE} needs a run id, or this job would mix with others on that backend. The launcher gives none, no "
        f"job of Slurm, Kubernetes, SkyPilot or SageMaker was found, and the master '{master.typed or 'localhost'}' is "
        f"not unique to this job. Set {RUN_ID} to the same name on all nodes."
    )
    raise OptionError([text])


def _read_run_id(variables: Mapping[str, str]) -> str:
    run_id = variables.get(RUN_ID, "")
    if unexpanded(run_id):
        raise OptionError([f"{RUN_ID} is {show(run_id)}: a variable was not expanded."])
    if "/" in run_id:
        raise OptionError([f"{RUN_ID} is {show(run_id)}. torch names a folder after it, so it cannot have a slash."])
    return run_id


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
    known = {name for option in all_options() for name in (option.name, *option.aliases)}
    known |= _OF_TORCHS_STORE if has_own_store else set()
    if unknown := sorted(params.config.keys() - known - _OF_TORCHS_STORE - OF_TORCHS_BACKENDS):
        logger.warning("These options of --rdzv-conf are ignored, as they are by torch: %s.", ", ".join(unknown))
    for warning in describe_missing_plugins(unknown):
        logger.warning("%s", warning)
    config = {name: value for name, value in params.config.items() if name in known}

    placement = variables.get("RDZV_PLACEMENT") or config.get("placement") or "hint"
    if params.backend == STATIC and "rank" in params.config and placement == "hint":
        config = {"placement": placement, "rank_hint": params.config["rank"], **config}
    config |= _typed_waits(params.config, has_own_store=has_own_store)
    config = {name: value for name, value in config.items() if environment_name(name) not in variables}
    if has_own_store:
        config["allow_default_run_id"] = True
    if has_own_store and params.backend == STATIC and str(params.config.get("rank")) == "0":
        config["rank"] = 0  # with torch, this node would listen
    return config


def _typed_waits(typed: Mapping[str, Any], *, has_own_store: bool) -> dict[str, float]:
    """With torch, a static node waits for a late node 0 for ``timeout``, and any other for ``read_timeout``."""
    seconds = dict.fromkeys(("timeout", "read_timeout", "join_timeout"), 0.0)
    for name in seconds.keys() & typed.keys():
        with suppress(ValueError):  # reading the options says what is wrong
            seconds[name] = read_duration(str(typed[name]))
    waits = {}
    if seconds["read_timeout"] > (seconds["join_timeout"] or seconds["timeout"] or _DEFAULTS["join_timeout"]):
        waits["join_timeout"] = seconds["read_timeout"]
    if has_own_store and "connect_timeout" not in typed and max(seconds.values()) > _DEFAULTS["connect_timeout"]:
        waits["connect_timeout"] = max(seconds.values())
    return waits
