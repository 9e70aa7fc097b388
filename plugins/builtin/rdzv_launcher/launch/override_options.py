"""Turns the ``--rdzv-conf`` of a command for torch's own backend into our options, under ``RDZV_OVERRIDE``."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from rdzv_core.options import HANDLER_OPTIONS, environment_name
from rdzv_core.options.plugins import describe_missing_plugins
from rdzv_core.options.reading import OF_TORCHS_BACKENDS
from rdzv_core.text import read_duration
from rdzv_launcher.launch.master import Master
from rdzv_launcher.launch.variables import STATIC, all_options, names_of
from rdzv_launcher.private_torch import agent

logger = logging.getLogger("rdzv_core.torchrun")

_OF_TORCHS_STORE = frozenset({"is_host", "read_timeout", "store_type", "use_libuv"})
"""These options describe the store at the typed endpoint, so they go when that is replaced."""

_DEFAULTS = {option.name: option.default for option in HANDLER_OPTIONS}


def choose_config(params: Any, variables: Mapping[str, str], master: Master, *, has_own_store: bool) -> dict[str, Any]:
    """Keep the typed options that still mean something, and add those that make the job behave as with torch."""
    config = _keep_known_options(params.config, has_own_store=has_own_store)
    config = _choose_placement(params, variables, master) | config
    exported = _exported_timeouts(variables, has_own_store=has_own_store)
    config |= _extend_timeouts(params.config, exported, has_own_store=has_own_store)

    # The user may be unable to edit the command. So drop each option that is also set by a variable, which then wins.
    config = {name: value for name, value in config.items() if environment_name(name) not in variables}

    if has_own_store:
        config["allow_default_run_id"] = True  # no other job comes to this store
        if is_static_node_0(params):
            config["rank"] = 0  # this makes the node host the store, as node 0 does with torch's static backend
    return config


def is_static_node_0(params: Any) -> bool:
    """Whether the command asks for torch's static backend, with the node rank 0."""
    return params.backend == STATIC and str(params.config.get("rank")) == "0"


def _choose_placement(params: Any, variables: Mapping[str, str], master: Master) -> dict[str, Any]:
    """Return the options that order the nodes by the ``--node-rank`` of their commands; none for another placement.

    That order is the placement ``hint``, which takes each node's ``rank_hint``.
    """
    placement = str(variables.get("RDZV_PLACEMENT") or params.config.get("placement") or "").lower()

    # With torch's static backend, each node gets the rank that it has typed, which torch passes as the option "rank".
    has_static_rank = params.backend == STATIC and "rank" in params.config
    if has_static_rank and placement in ("", "hint"):
        return {"placement": "hint", "rank_hint": params.config["rank"]}

    # torch's other backend ignores the typed rank, so it counts only if the user asks for that.
    if placement != "hint":
        return {}
    typed_rank = agent.typed_node_rank()
    if typed_rank is not None and typed_rank > 0:
        return {"rank_hint": typed_rank}

    # Many batch scripts type 0 on all nodes by mistake. So Slurm's number wins over 0; rank_hint defaults to it.
    if "SLURM_NODEID" in variables:
        return {}

    # A node without a hint comes last. The master must not, if its rank 0 is only torchrun's default.
    if typed_rank == 0 or master.is_this_machine:
        return {"rank_hint": 0}
    return {}


def _keep_known_options(typed: Mapping[str, Any], *, has_own_store: bool) -> dict[str, Any]:
    """Return the typed options that we know. An unknown one is no error, because the command works with torch."""
    known = names_of(all_options())
    if has_own_store:  # the store stays at the typed endpoint, so its options still apply
        known |= _OF_TORCHS_STORE

    # Options of torch's own backends are dropped without a warning: the command was right to have them.
    unknown = sorted(typed.keys() - known - _OF_TORCHS_STORE - OF_TORCHS_BACKENDS)
    if unknown:
        logger.warning("These options of --rdzv-conf are ignored, as they are by torch: %s.", ", ".join(unknown))
    for warning in describe_missing_plugins(unknown):  # an option may belong to a plugin that is not installed
        logger.warning("%s", warning)

    return {name: value for name, value in typed.items() if name in known}


def _exported_timeouts(variables: Mapping[str, str], *, has_own_store: bool) -> dict[str, str]:
    """Return the options that are set by a variable, and from which other timeouts follow."""
    names = ["timeout", "join_timeout"]
    if has_own_store:  # on another store, that variable belongs to the store's backend
        names.append("read_timeout")
    return {name: variables[environment_name(name)] for name in names if environment_name(name) in variables}


def _extend_timeouts(typed: Mapping[str, Any], exported: Mapping[str, str], *, has_own_store: bool) -> dict[str, float]:
    """Return the timeouts that must grow, so that a late node 0 gets as much time as with torch.

    With torch, a static node waits for node 0 for ``timeout``, and any other node for ``read_timeout``.
    ``typed`` has the options from the command line, and ``exported`` those from environment variables.
    """

    # A variable must not shorten the time that the command allows, such as torchrun's own timeout=900.
    def longer(name: str) -> float:
        return max(_read_seconds(typed, name), _read_seconds(exported, name))

    timeout = longer("timeout")
    read_timeout = longer("read_timeout")
    join_timeout = longer("join_timeout")
    extended = {}

    # Our nodes wait for each other for join_timeout. We accept timeout as its alias, if join_timeout is not given.
    effective_join_timeout = join_timeout or timeout or _DEFAULTS["join_timeout"]
    if read_timeout > effective_join_timeout:
        extended["join_timeout"] = read_timeout

    # With an own store, node 0 hosts it. The other nodes then wait for a late node 0 while they try to connect, so
    # connect_timeout must be long enough too, unless the user has set it.
    longest = max(timeout, read_timeout, join_timeout)
    may_extend_connect_timeout = has_own_store and "connect_timeout" not in typed
    if may_extend_connect_timeout and longest > _DEFAULTS["connect_timeout"]:
        extended["connect_timeout"] = longest
    return extended


def _read_seconds(given: Mapping[str, Any], name: str) -> float:
    """Return a duration; 0 if it is missing or wrong."""
    if name in given:
        with suppress(ValueError):  # reading the options says what is wrong
            return read_duration(str(given[name]))
    return 0.0
