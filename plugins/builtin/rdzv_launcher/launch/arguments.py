"""Completes and checks the run id and the endpoint that torchrun was given."""

from __future__ import annotations

import logging
import os
import zlib
from typing import Any

from rdzv_core.events import Event, NodeSpare
from rdzv_core.options import OptionError, OptionValues
from rdzv_core.options.reading import set_for_launcher
from rdzv_core.registry import rendezvous_handler_registry as registry
from rdzv_core.text import clean, is_on
from rdzv_engine.for_launcher import DynamicRendezvousHandler, slurm
from rdzv_launcher.private_torch import agent
from rdzv_launcher.worker.board import find_board

logger = logging.getLogger("rdzv_core.torchrun")

DEFAULT_RUN_ID = "none"
"""torchrun's run id without ``--rdzv-id``."""

STORE = "RDZV_WORKER_STORE"
"""A variable that workers inherit: a checksum of their launcher's endpoint, which may hold a password."""

_WORK_WITHOUT_AGENT = frozenset({"ready_file", "notice_command"})
_ONLY_LIMIT_A_WAIT = frozenset({"finish_timeout", "exit_timeout", "kill_timeout"})
"""A job loses little without these, so they are never refused."""

_GIVE_AN_ID = "Give all nodes of this job the same --rdzv-id (or PET_RDZV_ID, if the launcher has no such option)"


def choose_run_id(params: Any) -> str:
    """Return the run id of torch's ``params``, or that of the Slurm job if the user gave none.

    Raises:
        OptionError: It is empty, and the job may have several nodes.
    """
    run_id: str = params.run_id
    is_empty = agent.is_made_up(run_id)
    wants_default = is_on(str(params.config.get("allow_default_run_id", _variable("RDZV_ALLOW_DEFAULT_RUN_ID"))))
    is_missing = is_empty or (run_id == DEFAULT_RUN_ID and not wants_default)
    if not is_missing or (is_empty and params.max_nodes == 1):
        return run_id
    if of_slurm := slurm.read_run_id(os.environ):
        return of_slurm
    if is_empty:
        text = (
            "The run id is empty, so torch generates a different one on each node, and the nodes would never meet. "
            f"{_GIVE_AN_ID}. If you wrote a variable there, it is not set."
        )
        raise OptionError([text])
    return run_id


def warn_of_idle_spare(event: Event) -> None:
    """For a run with a default id: jobs that differ only in their environment look like one job with spares."""
    if isinstance(event, NodeSpare) and event.admitted_in is None:
        logger.warning(
            "This node only waits as a spare of run '%s', which uses a default id. If this is a separate job, give it "
            "its own --rdzv-id, or RDZV_RUN_ID with RDZV_OVERRIDE.",
            event.run_id,
        )


def choose_endpoint(given: str | None, backend: str) -> str:
    """Return ``--rdzv-endpoint``; without it, ``RDZV_ENDPOINT`` unless that is the endpoint of another backend."""
    if endpoint := clean(given or ""):
        return endpoint
    endpoint = _variable("RDZV_ENDPOINT")
    scheme, is_url, _ = endpoint.partition("://")
    try:
        meant = registry.backend_of(scheme.lower()) if is_url else backend
    except ValueError:  # several backends take this scheme, and the user has chosen one
        meant = backend
    if meant in registry.names() and meant.partition("-")[0] not in backend:  # its versions share schemes
        logger.warning("RDZV_ENDPOINT is not used: it is for the backend '%s', not for '%s'.", meant, backend)
        return ""
    return endpoint


def refuse_own_job(run_id: str, endpoint: str) -> None:
    """Refuse a launcher that a worker of the same run has started, and let this launcher's workers do the same."""
    store = f"{zlib.crc32(endpoint.encode(errors='replace')) & 0xFFFF:x}"
    is_private = endpoint.endswith(":0")  # a new store on a free port
    if os.environ.get("TORCHELASTIC_RUN_ID") == clean(run_id) and not is_private and find_board() is not None:
        text = (
            f"A worker of run '{clean(run_id)}' has started this torchrun with the same run id. On the same backend, "
            "it would join the job that waits for it. Workers inherit variables such as PET_RDZV_ID and PET_NNODES. "
            "Start it with --standalone --nnodes=1, or with another --rdzv-id."
        )
        if os.environ.get(STORE) == store:
            raise OptionError([text])
        logger.warning(text)
    os.environ[STORE] = store


def refuse_default_run_id(handler: DynamicRendezvousHandler) -> None:
    """Refuse torchrun's default run id on a store that other jobs may use."""
    shared = handler.endpoint is None or not handler.endpoint.is_loopback
    if handler.get_run_id() == DEFAULT_RUN_ID and shared and not handler.options["allow_default_run_id"]:
        text = (
            f"The run id is '{DEFAULT_RUN_ID}', torchrun's default without --rdzv-id. Jobs without an id would mix on "
            f"this backend, which other machines can reach. {_GIVE_AN_ID}, or allow the default with "
            "--rdzv-conf=allow_default_run_id=true."
        )
        raise OptionError([text])


def check_without_agent(options: OptionValues) -> None:
    """Refuse the options that need torch's agent. A program without a launcher gets a warning: it has no workers."""
    names = [name for name in set_for_launcher(options) if name not in _WORK_WITHOUT_AGENT]
    problems = [f"Option '{name}' cannot work: the handler is not used by torch's ElasticAgent." for name in names]
    if not _ONLY_LIMIT_A_WAIT.issuperset(names) and agent.max_restarts() is not None:
        raise OptionError(problems)
    for problem in problems:
        logger.warning(problem)


def warn_of_few_restarts(handler: DynamicRendezvousHandler, restarts: int | None, setting: str) -> None:
    """Warn if torchrun would end the job before the rendezvous can save it. ``setting`` changes the ``restarts``."""
    settings = handler.settings
    if settings.min_nodes < settings.max_nodes and restarts == 0:
        logger.warning(
            "Run '%s' may lose nodes (--nnodes=%d:%d), but --max-restarts is 0: the first worker that crashes ends "
            "the job. Use %s=1 or more.",
            settings.run_id,
            settings.min_nodes,
            settings.max_nodes,
            setting,
        )
    needed, option = max((handler.options[name], name) for name in ("max_node_failures", "max_rounds_without_progress"))
    if restarts is not None and restarts < needed:
        logger.warning(
            "--max-restarts=%d ends the job before %s=%d is reached. Use a large number, such as %s=100.",
            restarts,
            option,
            needed,
            setting,
        )


def _variable(name: str) -> str:
    return clean(os.environ.get(name, ""))
