"""Prepares one agent's launch before its first join: its workers' variables, its plugins, and what names its job."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from rdzv_core.api import Observers
from rdzv_core.dynamic.door import COMMAND_ATTRIBUTE, JOB_ATTRIBUTE, ONCE_ATTRIBUTE, DynamicRendezvousHandler
from rdzv_core.torchrun.launch.arguments import checksum_of_command, tag_job, warn_of_idle_spare
from rdzv_core.torchrun.launch.environment import entering_workers
from rdzv_core.torchrun.launch.job_identity import Launch, Strangers
from rdzv_core.torchrun.launch.override import Override
from rdzv_core.torchrun.launch.plugins import enter_plugins


def prepare_launch(
    handler: DynamicRendezvousHandler, agent: Any, stack: ExitStack, override: Override | None, *, has_default_id: bool
) -> Strangers | None:
    """``stack`` gets what must be undone at the end. With an ``override``, return what keeps other jobs out."""
    spec, settings, strangers = agent.get_worker_group().spec, handler.settings, None
    master = override.typed_endpoint if override and override.may_share_id else ""
    if override is not None:
        override.apply_to(agent)
        strangers = Strangers(Launch.read(master, spec))
    if handler.options["hang_timeout"]:  # first: standbys get the same variables
        stack.enter_context(entering_workers(spec))
    enter_plugins(stack, spec, handler.options)
    attributes = {COMMAND_ATTRIBUTE: checksum_of_command(spec, handler, master)}
    # A launcher that cannot be edited allows no restart by default. That is no wish to fail at a loss.
    restarts = spec.max_restarts if override is None else override.max_restarts
    if settings.min_nodes == settings.max_nodes and restarts == 0:
        attributes[ONCE_ATTRIBUTE] = "1"
    handler.observe(Observers(attributes=attributes))
    if has_default_id:
        handler.observe(
            Observers(attributes={JOB_ATTRIBUTE: tag_job(spec, handler, master)}, events=warn_of_idle_spare)
        )
    return strangers
