"""Builds our handler from torch's parameters, and wraps it for torch's agent."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Collection
from copy import copy
from functools import partial
from typing import Any

from rdzv_core.api import Observers, RendezvousHandler, RendezvousParameters
from rdzv_core.discovery.extras import name_release
from rdzv_core.options import OptionError
from rdzv_core.registry import rendezvous_handler_registry, require_backend
from rdzv_core.text import clean
from rdzv_engine.for_launcher import DynamicRendezvousHandler
from rdzv_launcher.launch import arguments
from rdzv_launcher.launch.override import Override, read_override
from rdzv_launcher.launch.run_search import RunSearch, tell_wanted_run
from rdzv_launcher.launch.variables import MAX_RESTARTS, OVERRIDE, warn_of_unused_variables
from rdzv_launcher.log import log_of
from rdzv_launcher.private_torch import agent, assumptions

logger = logging.getLogger("rdzv_core.torchrun")


def build_handler(params: Any, name: str, backend: str) -> Any:
    """See :func:`rdzv_core.torchrun.entry.create_handler_for_torchrun`."""
    from rdzv_launcher.private_torch.torch_errors import print_errors_without_trace

    _make_log_visible()
    print_errors_without_trace()
    run_id, endpoint = arguments.choose_run_id(params), arguments.choose_endpoint(params.endpoint, backend)
    ours = RendezvousParameters(
        backend=backend,
        endpoint=endpoint,
        run_id=run_id,
        min_nodes=params.min_nodes,
        max_nodes=params.max_nodes,
        local_addr=params.local_addr,
        **params.config,
    )
    handler = _build(ours, name, has_default_id=run_id != params.run_id or run_id == arguments.DEFAULT_RUN_ID)
    if run_id != params.run_id:
        logger.debug("No --rdzv-id was given: using '%s', from the Slurm job.", run_id)
    if endpoint and not clean(params.endpoint or ""):
        logger.debug("No --rdzv-endpoint was given: using RDZV_ENDPOINT.")
    warn_of_unused_variables(os.environ)
    return handler


def build_by_name(params: Any, known: Collection[str]) -> Any:
    """See :func:`rdzv_launcher.entry.create_handler_by_name`."""
    from rdzv_launcher.custom_handler import CustomHandler
    from rdzv_launcher.private_torch.torch_errors import print_errors_without_trace

    _make_log_visible()
    print_errors_without_trace()
    require_backend(params.backend, known)  # before the other arguments are checked: rdzv doctor relies on that
    handler = build_handler(params, params.backend, params.backend)
    return CustomHandler(handler) if isinstance(handler, RendezvousHandler) else handler


def build_replacement(params: Any, *, is_torchs: bool) -> Any:
    """See :func:`rdzv_launcher.entry.create_handler_with_override`."""
    from rdzv_launcher.private_torch.torch_errors import print_errors_without_trace

    _make_log_visible()
    if not logging.getLogger("rdzv_core").level:  # torchtune has configured logging, and would show only warnings
        _set_log_level()
    try:
        if (override := read_override(params, os.environ, is_torchs=is_torchs)) is None:
            return None
    except OptionError:
        print_errors_without_trace()
        raise
    print_errors_without_trace()
    if not override.is_single_node:  # its search for a run may wait for the backend
        logger.info("%s: %s", name_release(), override.summary)
    try:
        if len(override.run_ids) == 1 and not override.same_runs:
            return _build_for_run(override, params.backend, override.run_ids[0])
        from rdzv_launcher.run_switching import RunSwitchingHandler

        search = RunSearch(override.parameters, override.job, override.run_ids, override.same_runs)
        return RunSwitchingHandler(search, partial(_build_for_run, override, params.backend), override.same_runs)
    except ValueError as error:
        raise OptionError([f"{OVERRIDE} cannot work. {error}"]) from error


def _build_for_run(override: Override, name: str, run_id: str) -> Any:
    parameters = copy(override.parameters)
    parameters.run_id = run_id
    if run_id not in override.run_ids:
        logger.info("Other nodes have spelt this master differently, so this node joins their run '%s'.", run_id)
    elif run_id != override.run_ids[0]:
        logger.info(
            "Another job has or had the run id '%s', so this one is run '%s'. If they are one job, give all its nodes "
            "the same RDZV_RUN_ID.",
            override.run_id,
            run_id,
        )
    return _build(parameters, name, has_default_id=override.may_share_id, override=override.in_run(run_id))


def _build(ours: RendezvousParameters, name: str, *, has_default_id: bool, override: Override | None = None) -> Any:
    from rdzv_launcher.private_torch.torch_errors import torch_errors

    arguments.refuse_own_job(ours.run_id, ours.endpoint)
    try:
        with torch_errors():
            handler: RendezvousHandler = rendezvous_handler_registry.create_handler(ours)
    except ValueError as error:
        if type(error) is not ValueError:
            raise
        # Such as a certificate file that is missing. An OptionError is printed without its trace.
        raise OptionError([str(error)]) from error
    if not isinstance(handler, DynamicRendezvousHandler):
        if override is not None:
            raise OptionError([f"The backend '{ours.backend}' does not use the protocol of rdzv-core."])
        return handler
    assumptions.check_at_start(handler.options)
    arguments.refuse_default_run_id(handler)
    if override is not None and override.max_restarts is not None:
        arguments.warn_of_few_restarts(handler, override.max_restarts, MAX_RESTARTS)
    else:
        arguments.warn_of_few_restarts(handler, agent.max_restarts(), MAX_RESTARTS if override else "--max-restarts")
    from rdzv_launcher.handler import TorchrunHandler
    from rdzv_launcher.ready_file import keep_ready_file
    from rdzv_launcher.recorder import TorchRecorder

    if override is not None:
        _log_override(override, handler)
    handler.observe(Observers(events=log_of(handler)))
    handler.observe(Observers(events=TorchRecorder()))
    if ready_file := handler.options["ready_file"]:
        handler.observe(Observers(events=keep_ready_file(ready_file)))
    if (
        override is not None
        and override.wanted_id not in ("", ours.run_id)
        and (keep := handler.options["history_ttl"])
    ):
        handler.observe(Observers(events=partial(tell_wanted_run, override.wanted_id, ours, keep)))
    return TorchrunHandler(handler, name, has_default_id=has_default_id, override=override)


def _log_override(override: Override, handler: DynamicRendezvousHandler) -> None:
    """Say that the workers may now restart. A job of one node gets a single line, in place of that on joining."""
    sentences = [override.summary] if override.is_single_node else []
    if instead := override.describe_alternative(handler.options, agent.max_restarts()):
        sentences += ["A restart runs the script from its first line, so it must load its last checkpoint.", instead]
    if sentences:
        logger.info("%s", " ".join(sentences))
    log_of(handler).shows_joining = not override.is_single_node


def warn(text: str) -> None:
    """Log a warning in a launcher that has no handler of ours."""
    _make_log_visible()
    logger.warning("%s", text)


def _make_log_visible() -> None:
    """Log to stderr if logging is not configured: torchrun would lose our INFO lines."""
    log = logging.getLogger("rdzv_core")
    if log.hasHandlers():
        return
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(logging.Formatter("[rdzv] %(asctime)s %(levelname)s %(message)s"))
    log.addHandler(handler)
    log.propagate = False
    _set_log_level()


def _set_log_level() -> None:
    level = logging.getLevelName(clean(os.environ.get("LOGLEVEL", "INFO")).upper())
    logging.getLogger("rdzv_core").setLevel(level if isinstance(level, int) else logging.INFO)
