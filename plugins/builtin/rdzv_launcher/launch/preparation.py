"""Prepares one agent's launch before its first join: its workers' variables, its plugins, and what names its job."""

from __future__ import annotations

import logging
import os
from contextlib import ExitStack
from typing import Any

from rdzv_core.api import Observers
from rdzv_core.events import Event, EventSink, RoundAwaited
from rdzv_core.kit.tcp_store import listen_everywhere
from rdzv_engine.for_launcher import (
    DynamicRendezvousHandler,
    Job,
    Relay,
)
from rdzv_launcher.launch.arguments import warn_of_idle_spare
from rdzv_launcher.launch.environment import entering_workers
from rdzv_launcher.launch.job_identity import complete_job
from rdzv_launcher.launch.master import watching_for_callers
from rdzv_launcher.launch.override import Override
from rdzv_launcher.launch.plugins import enter_plugins
from rdzv_launcher.launch.variables import OVERRIDE
from rdzv_launcher.private_torch.agent import has_set_exit_barrier_timeout, typed_node_rank

logger = logging.getLogger("rdzv_core.torchrun")


def prepare_launch(
    handler: DynamicRendezvousHandler, agent: Any, stack: ExitStack, override: Override | None, *, has_default_id: bool
) -> Relay | None:
    """``stack`` gets what must be undone at the end. Return the relay at the typed port, if the job keeps that."""
    spec, settings = agent.get_worker_group().spec, handler.settings
    relay = None
    if override is not None:
        handler.observe(Observers(events=_hint_when_alone()))
        if override.watches_master and override.master.port not in (handler.options["bootstrap_ports"] or ()):
            if settings.max_nodes > 1:
                stack.enter_context(watching_for_callers(override.master))
            elif handler.use_agent_store:  # else a worker opens the store, and may want that port
                relay = _keep_port(override.master.port, stack)
        override.apply_to(agent, keeps_port=relay is not None)
    if handler.options["hang_timeout"]:  # first: standbys get the same variables
        stack.enter_context(entering_workers(spec))
    if has_set_exit_barrier_timeout(agent):
        logger.warning(
            "torch's exit barrier timeout has no effect. A node whose workers have finished waits until the job ends, "
            "or for finish_timeout."
        )
    enter_plugins(stack, spec, handler.options)
    master = override.typed_endpoint if override and override.may_share_id else ""
    job = complete_job(override.job if override else Job(), spec, handler, master, has_default_id=has_default_id)
    # A launcher that cannot be edited allows no restart by default. That is no wish to fail at a loss.
    restarts = spec.max_restarts if override is None else override.max_restarts
    fails_at_loss = settings.min_nodes == settings.max_nodes and restarts == 0
    handler.observe(Observers(attributes=job.attributes(fails_at_loss=fails_at_loss, node_rank=typed_node_rank())))
    if has_default_id and (override is None or override.master.is_local):
        handler.observe(Observers(events=warn_of_idle_spare))
    return relay


def _keep_port(port: int, stack: ExitStack) -> Relay | None:
    """Each round needs an empty store. A relay holds the port between them, so that no other job takes it."""
    try:
        relay = Relay(listen_everywhere(port))
    except OSError as error:
        logger.warning(
            "This job cannot use port %d from its command line (%s), so its workers get a free one in MASTER_PORT. If "
            "the script sets that port itself, it may mix with another job: stop it, and choose another port.",
            port,
            os.strerror(error.errno or 0),
        )
        return None
    stack.callback(relay.close)
    return relay


def _hint_when_alone() -> EventSink:
    """A launcher without the variable waits at the typed master, and says nothing."""
    has_said = False

    def hint(event: Event) -> None:
        nonlocal has_said
        if isinstance(event, RoundAwaited) and event.here == 1 < event.min_nodes and not (has_said or event.after_loss):
            has_said = True
            logger.info("If other nodes have started, they may lack %s: ssh does not pass variables on.", OVERRIDE)

    return hint
